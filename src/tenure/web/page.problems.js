// The lists of problems. The server's health check finds the problems and provides their messages.
import { jobProblemActions } from "./page.commands.js";
import { incidentButton } from "./page.incident.js";
import { app, badge, button, h, link, number, relative, rowsOf } from "./page.kit.js";
import { pollIn } from "./page.polling.js";
import { problemBadge, storeName } from "./page.states.js";

const PROBLEMS_AT_FIRST = 5;
export const OLD_S = 5;
const listing = { showAll: false };

// `named` is false on the page of the problem's subject, where a link to that page would be pointless.
function problemLine(problem, named) {
  const { area, subject, kind, since, message } = problem;
  const href = area === "backend" ? link("store") : link(`${area}s`, subject);
  return h(
    `li.${problemBadge(area, kind)[1]}`,
    { "data-key": `${area} ${subject} ${kind}` },
    badge(problemBadge(area, kind)),
    h(
      "div",
      h(
        "p",
        named && h("a.name", { href }, area === "backend" ? storeName(app.overview) : subject),
        " ",
        h("span", message),
      ),
      h(
        "small",
        app.now - since > OLD_S && ["Started ", relative(since), " · "],
        "See ",
        h("code.runbook", problem.runbook),
      ),
    ),
    h("div.actions", problem.job && jobProblemActions(problem, named), kind === "incident" && incidentButton("Answer")),
  );
}

export function problemList(problems, named, found = problems.length) {
  const shown = listing.showAll || !named ? problems : problems.slice(0, PROBLEMS_AT_FIRST);
  const showAll = () => {
    listing.showAll = true;
    pollIn(0);
  };
  return problems.length > 0 &&
    h(
      "ul.card.problems",
      { id: "problems", "aria-label": "Problems" },
      rowsOf("li", shown, (each) => problemLine(each, named)),
      shown.length < problems.length ? h("li.more", button("Show more", showAll, "plain")) : problems.length < found &&
        h(
          "li.more.soft",
          `There are ${number(found - problems.length)} more. Use the “Problems” filter of a list to find them.`,
        ),
    );
}
