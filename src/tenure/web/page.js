"use strict";
// Renders the tab selected by the URL fragment, and polls once a second while the page is visible.
const EVERY_MS = 1000;
let turn = 0;

function route() {
  try {
    const [tab, ...parts] = location.hash.slice(2).split("/").map(decodeURIComponent);
    return [["leases", "store", "failures"].includes(tab) ? tab : "jobs", ...parts];
  } catch {
    return ["jobs"];
  }
}

function showHeader(failed) {
  const { overview, problems } = app;
  const tabs = { jobs: ["Jobs", problems > 0 && h("span.count", number(problems))], leases: "Leases", store: overview?.status ? "Raft group" : "Store" };
  show(get("tabs"), Object.entries(tabs).map(([tab, label]) => h("a", { href: link(tab), "aria-current": tab === route()[0].replace("failures", "jobs") && "page" }, label)));
  const good = overview?.ready && !failed;
  const where = overview && (overview.status?.members.length > 1 ? `Raft leader ${overview.status.leader}` : storeName(overview));
  const text = good ? `${where} · ${overview.user}` : overview?.status && !overview.ready ? "No quorum" : "Unavailable";
  get("login").hidden = !overview?.can_log_in;
  get("health").className = good ? "good" : "bad";
  if (get("health").textContent !== text) get("health").textContent = text;
  // During an outage, mark the data as stale so that it is not mistaken for the current state.
  const outage = failed ? `${failed.message}${get("main").firstChild ? " The data shown is out of date." : ""}` : "";
  if (get("outage").textContent !== outage) get("outage").textContent = outage;
  get("main").classList.toggle("stale", Boolean(failed));
  document.title = `${problems ? `(${problems}) ` : ""}tenure`;
}

function showTab({ main, sheet, closed }) {
  const place = route().slice(0, ["jobs", "failures"].includes(route()[0]) ? 2 : 1).join("/");
  if (app.place !== place) {
    get("main").replaceChildren();
    if (app.place) { scrollTo(0, 0); get("main").focus({ preventScroll: true }); }
    app.place = place;
  }
  show(get("main"), main);
  const dialog = get("details");
  if (sheet) show(get("details-body"), sheet);
  // The close event fires asynchronously, so check that the user has not navigated elsewhere in the meantime.
  const opened = location.hash;
  if (sheet) dialog.onclose = () => { if (!dialog.open && location.hash === opened) location.hash = closed; };
  if (sheet && !dialog.open) dialog.showModal();
  if (!sheet && dialog.open) dialog.close();
}

async function poll() {
  const mine = turn;
  const [tab, name, id] = route();
  try {
    const overview = await callApi("api/overview");
    Object.assign(app, { overview, admin: overview.role === "admin" });
    if (tab !== "store" && !overview.ready) {
      throw new Error(overview.status ? "The Raft group has no quorum, so no leases are granted and no jobs can start." : "The store is unavailable, so no jobs can start.");
    }
    // Only the job list refreshes the problem count, so hide it on other pages.
    if (tab !== "jobs" || name) app.problems = 0;
    const tabs = { store: storeTab, leases: leasesTab, failures: failuresTab, jobs: name ? jobTab : jobsTab };
    const view = await tabs[tab](name, id);
    if (mine !== turn) return;
    showTab(view);
    showHeader();
  } catch (error) {
    if (mine !== turn) return;
    showHeader(error);
  }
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
  if (event.key === "/" && search && event.target.tagName !== "INPUT") { event.preventDefault(); search.focus(); }
};
get("details").onclick = (event) => { if (event.target === get("details")) get("details").close(); };
onhashchange = document.onvisibilitychange = () => pollIn(0);
poll();
