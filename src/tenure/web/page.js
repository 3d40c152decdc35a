"use strict";
// Renders the tab selected by the URL fragment, and polls once a second while the page is visible.
const EVERY_MS = 1000;
const PAGES = {
  "": homeTab,
  elections: (name) => (name ? electionTab(name) : electionsTab()),
  jobs: (name, id) => (name ? jobTab(name, id) : jobsTab()),
  failures: failuresTab,
  runs: runsTab,
  leases: leasesTab,
  store: storeTab,
};
let turn = 0;

function route() {
  try {
    const [tab, ...parts] = location.hash.slice(2).split("/").map(decodeURIComponent);
    return Object.hasOwn(PAGES, tab) ? [tab, ...parts] : [""];
  } catch {
    return [""];
  }
}

// Fetch the problems, unless a request is already in flight. With a large backlog of jobs this is slow, so only the
// home page waits for it. The header of every page shows the result.
function checkHealth() {
  checkHealth.running ??= callApi("api/problems").then((health) => (app.health = health), (error) => {
    app.health = null;
    throw error;
  })
    .finally(() => {
      checkHealth.running = null;
      showHeader();
    });
  return checkHealth.running;
}

function setText(id, text) {
  if (get(id).textContent !== text) get(id).textContent = text;
}

function showHeader() {
  const { overview, health, failed } = app;
  const current = route()[0].replace(/^(failures|runs)$/, "jobs");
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

// What a page shows during an outage if the server has no earlier copy of its data.
function unreadablePage() {
  return {
    live: true,
    main: [
      headline("bad", "alert", backendTitle(), "This page cannot be read until the outage is over."),
      problemList(app.health?.problems ?? [], true),
      groupSummary(),
    ],
  };
}

// A page that describes an outage itself is `live`. Any other page is marked as out of date during one.
function showTab({ main, sheet, closed, live }) {
  app.live = live;
  const place = route().slice(0, { leases: 1, runs: Infinity }[route()[0]] ?? 2).join("/");
  if (app.place !== place) {
    get("main").replaceChildren();
    if (given(app.place)) {
      scrollTo(0, 0);
      get("main").focus({ preventScroll: true });
    }
    app.place = place;
  }
  show(get("main"), main);
  const dialog = get("details");
  if (sheet) show(get("details-body"), sheet);
  // The close event fires asynchronously, so check that the user has not navigated elsewhere in the meantime.
  const opened = location.hash;
  if (sheet) {
    dialog.onclose = () => {
      if (!dialog.open && location.hash === opened) location.hash = closed;
    };
  }
  if (sheet && !dialog.open) dialog.showModal();
  if (!sheet && dialog.open) dialog.close();
}

async function poll() {
  const mine = turn;
  const [tab, ...parts] = route();
  try {
    const overview = await callApi("api/overview");
    Object.assign(app, { overview, admin: overview.role === "admin", now: overview.at, readAt: null });
    checkHealth().catch(() => {});
    // When an outage begins, the page's requests hang until they time out. Start again as soon as it is known.
    const restart = ({ outage }) => {
      if (outage && !overview.outage && mine === turn) pollIn(0);
    };
    const watching = setInterval(() => callApi("api/overview").then(restart, () => {}), 2 * EVERY_MS);
    const view = await PAGES[tab](...parts).catch((error) => {
      if (!overview.outage) throw error;
      return unreadablePage();
    }).finally(() => clearInterval(watching));
    if (mine !== turn) return;
    app.failed = null;
    showTab(view);
  } catch (error) {
    if (mine !== turn) return;
    app.failed = error;
  }
  showHeader();
  pollIn(EVERY_MS);
}

// Schedule the next poll, and discard the response to any poll that is still in flight.
function pollIn(ms) {
  turn += 1;
  clearTimeout(pollIn.timer);
  if (!document.hidden) pollIn.timer = setTimeout(poll, ms);
}

document.onkeydown = (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && search && event.target.tagName !== "INPUT") {
    event.preventDefault();
    search.focus();
  }
};
get("details").onclick = (event) => {
  if (event.target === get("details")) get("details").close();
};
onhashchange = document.onvisibilitychange = () => pollIn(0);
poll();
