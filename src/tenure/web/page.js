// Renders the tab selected by the URL fragment, and polls once a second while the page is visible.
import { backendTitle, groupSummary, storeTab } from "./page.backend.js";
import { electionsTab, electionTab } from "./page.elections.js";
import { runsTab } from "./page.find.js";
import { checkHealth, showHeader } from "./page.header.js";
import { homeTab } from "./page.home.js";
import { jobsTab, jobTab } from "./page.jobs.js";
import { app, callApi, get, given, headline, show } from "./page.kit.js";
import { leasesTab } from "./page.leases.js";
import { pollIn, startPolling } from "./page.polling.js";
import { problemList } from "./page.problems.js";
import { failuresTab } from "./page.runs.js";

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

function route() {
  try {
    const [tab, ...parts] = location.hash.slice(2).split("/").map(decodeURIComponent);
    return Object.hasOwn(PAGES, tab) ? [tab, ...parts] : [""];
  } catch {
    return [""];
  }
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

// This is exported for the tests, which render recorded responses.
export async function poll(isCurrent) {
  app.route = route();
  const [tab, ...parts] = app.route;
  let delay = EVERY_MS;
  try {
    const overview = await callApi("api/overview");
    Object.assign(app, { overview, admin: overview.role === "admin", now: overview.at, readAt: null });
    checkHealth().catch(() => {});
    // When an outage begins, the page's requests hang until they time out. Start again as soon as it is known.
    const restart = ({ outage }) => {
      if (outage && !overview.outage && isCurrent()) pollIn(0);
    };
    const watching = setInterval(() => callApi("api/overview").then(restart, () => {}), 2 * EVERY_MS);
    const view = await PAGES[tab](...parts).catch((error) => {
      if (!overview.outage) throw error;
      return unreadablePage();
    }).finally(() => clearInterval(watching));
    if (!isCurrent()) return;
    app.failed = null;
    showTab(view);
    if (view.unfinished) delay = 0;
  } catch (error) {
    if (!isCurrent()) return;
    app.failed = error;
  }
  showHeader();
  pollIn(delay);
}

document.onkeydown = (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && search instanceof HTMLInputElement && !(event.target instanceof HTMLInputElement)) {
    event.preventDefault();
    search.focus();
  }
};
get("details").onclick = (event) => {
  if (event.target === get("details")) get("details").close();
};
onhashchange = document.onvisibilitychange = () => pollIn(0);
startPolling(poll);
