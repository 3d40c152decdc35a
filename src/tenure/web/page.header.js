// The header of every page, with the tabs and the result of the health check.
import { countdown, hostOf } from "./page.backend.js";
import { app, callApi, date, get, given, h, link, number, plural, show } from "./page.kit.js";
import { storeName } from "./page.states.js";

let healthRequest = null;

// Fetch the problems, unless a request is already in flight. With a large backlog of jobs this is slow, so only the
// home page waits for it. The header of every page shows the result.
export function checkHealth() {
  healthRequest ??= callApi("api/problems").then((health) => (app.health = health), (error) => {
    app.health = null;
    throw error;
  })
    .finally(() => {
      healthRequest = null;
      showHeader();
    });
  return healthRequest;
}

function setText(id, text) {
  if (get(id).textContent !== text) get(id).textContent = text;
}

export function showHeader() {
  const { overview, health, failed } = app;
  const current = app.route[0].replace(/^(failures|runs)$/, "jobs");
  const count = (found) => found > 0 && h("span.count", number(found));
  // Hide the tab of a feature that this application is known not to use.
  const feature = (tab, label, area) =>
    (tab === current || (health && health.totals[tab] !== 0)) && [label, count(health?.areas[area])];
  const tabs = {
    "": "Overview",
    elections: feature("elections", "Elections", "election"),
    jobs: feature("jobs", "Jobs", "job"),
    leases: "Leases",
    store: [overview?.can.raft_group ? "Raft group" : "Store", count(health?.areas.backend)],
  };
  show(
    get("tabs"),
    Object.entries(tabs).map(([tab, label]) =>
      label && h("a", { href: link(tab), "data-key": tab, "aria-current": tab === current && "page" }, label)
    ),
  );
  const [tone, state] = !overview || overview.outage || failed
    ? ["bad", overview?.status && overview.outage ? "No quorum" : "Unavailable"]
    : !health
    ? ["calm", "Checking …"]
    : health.found
    ? ["bad", plural(health.found, "problem")]
    : overview.grants_in > 0
    ? ["busy", "Grace period"]
    : [
      "good",
      overview.status?.members.length > 1
        ? `Raft leader ${hostOf(overview.status.leader) || overview.status.leader}`
        : storeName(overview),
    ];
  get("health").className = tone;
  setText("health", overview ? `${state} · ${overview.user}` : state);
  get("login").hidden = !overview?.can_log_in;
  // Mark old data, so that it is not mistaken for the current state.
  const reason = failed?.message ?? (app.live ? "" : overview?.outage ?? "");
  const stale = Boolean(reason && get("main").firstChild);
  const age = given(app.readAt) ? `: it was read at ${date(app.readAt)}` : "";
  setText("outage", `${reason}${stale ? ` The data shown is out of date${age}.` : ""}`);
  setText(
    "grace",
    !failed && overview?.grants_in > 0
      ? `The backend is new or may have lost writes, so it is waiting for earlier leases to expire. ${countdown()}`
      : "",
  );
  get("main").classList.toggle("stale", stale);
  document.title = `${health?.found ? `(${health.found}) ` : ""}tenure`;
}
