// The home page.
import { backendTitle, groupSummary, reachableVoters } from "./page.backend.js";
import { electionsSummary, electionsTable } from "./page.elections.js";
import { checkHealth } from "./page.header.js";
import { jobsSummary, jobsTable } from "./page.jobs.js";
import { app, callApi, empty, h, headline, link, number, plural, relative } from "./page.kit.js";
import { leasesTable } from "./page.leases.js";
import { problemList } from "./page.problems.js";
import { problemBadge } from "./page.states.js";

const HOME_ROWS = 8;

// `answer` is an Error if this part cannot be read. That is only worth a line if the problems do not explain it.
function homeSection(tab, title, answer, describe) {
  if (answer instanceof Error) {
    return !app.overview.outage &&
      h("section", { id: `home-${tab}` }, h("h2", title), h("code.error.whole", answer.message));
  }
  const { total, summary, content } = describe(answer);
  return total > 0 &&
    h(
      app.overview.outage ? "section.stale" : "section",
      { id: `home-${tab}` },
      h(
        "div.bar",
        h("h2", title, h("span", app.overview.outage ? ["as last read, ", relative(app.now - answer.age)] : summary)),
        total > HOME_ROWS && h("a", { href: link(tab) }, `Show all ${number(total)}`),
      ),
      h("div.card", content),
    );
}

export async function homeTab() {
  const lists = ["api/elections", "api/jobs", "api/leases?show=plain"].map((path) =>
    callApi(path).catch((error) => error)
  );
  const { outage } = app.overview;
  // During an outage the health check has to wait for timeouts, so show the outage first.
  const [health, elections, jobs, leases] = await Promise.all([outage ? app.health : checkHealth(), ...lists]);
  const { problems = [], found = 0 } = health ?? {};
  const sections = [
    homeSection(
      "elections",
      "Elections",
      elections,
      (all) => ({
        total: all.found,
        summary: electionsSummary(all),
        content: electionsTable(all.elections.slice(0, HOME_ROWS)),
      }),
    ),
    homeSection(
      "jobs",
      "Jobs",
      jobs,
      (all) => ({ total: all.found, summary: jobsSummary(all), content: jobsTable(all.jobs.slice(0, HOME_ROWS)) }),
    ),
    homeSection(
      "leases",
      "Leases",
      leases,
      (all) => ({
        total: all.found,
        summary: `${number(all.found)} held`,
        content: leasesTable(all.leases.slice(0, HOME_ROWS)),
      }),
    ),
  ];
  const used = [
    elections.found > 0 && plural(elections.found, "election"),
    jobs.found > 0 && plural(jobs.found, "job"),
    leases.found > 0 && plural(leases.found, "lease"),
  ];
  const scope = [
    ...used.filter(Boolean),
    app.overview.members.length > 1 ? `Raft group with ${reachableVoters()} voters reachable` : backendTitle(),
  ].join(" · ");
  const tone = problems.some((each) => problemBadge(each.area, each.kind)[1] === "bad") ? "bad" : "warn";
  return {
    live: true,
    main: [
      outage
        ? headline(
          "bad",
          "alert",
          backendTitle(),
          "Until this is resolved, no leases are granted and no leaders are elected.",
        )
        : found
        ? headline(tone, "alert", `${plural(found, "problem")} ${found === 1 ? "needs" : "need"} attention`, scope)
        : headline("good", "check", "No problems", scope),
      problemList(problems, true, found),
      sections,
      !outage && !sections.some(Boolean) &&
      h(
        "div.card",
        { id: "unused" },
        empty(
          "Nothing is running yet",
          "Elections, jobs and leases will appear here.",
          h("code.sample", '@tenure.leader(coordinator, "feeds", pause=5)\ndef poll(): ...'),
        ),
      ),
      groupSummary(),
    ],
  };
}
