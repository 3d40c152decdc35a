"use strict";
// The home page, and the lists of problems. The server's health check finds the problems and provides their messages.
const HOME_ROWS = 8;
const PROBLEMS_AT_FIRST = 5;
const PROBLEM_LABELS = {
  storage_nearly_full: "Nearly full",
  certificate_expiring: "Certificate",
  certificate_unusable: "Certificate",
  dead: "No process",
  leaderless: "No leader",
};
const home = { allProblems: false };

function problemBadge(area, kind) {
  if (area === "job") return badgeFor(kind);
  return [PROBLEM_LABELS[kind] ?? kind[0].toUpperCase() + kind.slice(1).replaceAll("_", " "), "bad", "alert"];
}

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
      app.now - since > OLD_S && h("small", "Started ", relative(since)),
    ),
    h("div.actions", problem.job && jobProblemActions(problem, named), kind === "incident" && incidentButton("Answer")),
  );
}

function problemList(problems, named, found = problems.length) {
  const shown = home.allProblems || !named ? problems : problems.slice(0, PROBLEMS_AT_FIRST);
  const showAll = () => {
    home.allProblems = true;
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

async function homeTab() {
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
