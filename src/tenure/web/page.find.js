// The search for runs. It reads from the backend, so it is loaded on request instead of being polled.
import {
  app,
  badge,
  button,
  callApi,
  duration,
  empty,
  get,
  h,
  link,
  plural,
  relative,
  rowsOf,
  searchField,
  table,
} from "./page.kit.js";
import { pollIn } from "./page.polling.js";
import { badgeFor, took } from "./page.states.js";

const RUN_FILTERS = {
  "": "All",
  in_doubt: "In doubt",
  failed: "Failed",
  running: "Running",
  waiting: "Waiting",
  ready: "Queued",
  scheduled: "Scheduled",
  done: "Done",
  cancelled: "Cancelled",
};
// `pages` has the `after` of each page up to the current one.
const finder = { state: "", filters: null, pages: [""], query: null, answer: null };

// A link to the children of a run also gives a state, the start of their ids, and the parent's job and id.
async function findRuns(name, state, prefix, parentJob, parent) {
  const isNew = app.place !== app.route.join("/");
  if (isNew) finder.state = state;
  const filters = String(
    new URLSearchParams({
      name,
      state: finder.state,
      prefix: (!isNew && get("run-search")?.value.trim()) || prefix,
      parent_job: parentJob,
      parent,
    }),
  );
  if (isNew || finder.filters !== filters) Object.assign(finder, { filters, pages: [""] });
  const query = `${filters}&after=${encodeURIComponent(finder.pages.at(-1))}`;
  if (isNew || finder.query !== query) Object.assign(finder, { answer: await callApi(`api/runs?${query}`), query });
  return finder.answer;
}

function foundRow(run, named) {
  const id = run.id.includes("…") && run.not_kept
    ? run.id
    : h("a.name", { href: link("jobs", run.job, run.id), title: run.id }, run.id);
  return h(
    "tr",
    { "data-key": `${run.job} ${run.id}` },
    h("td", id, named && h("small", run.job)),
    h("td", badge(badgeFor(run.state))),
    h("td", run.state === "scheduled" ? "–" : relative(run.began ?? run.created)),
    h("td", duration(took(run))),
    h("td", run.node_id || "–"),
    h(
      "td",
      run.error
        ? h("code.error", { title: run.error }, run.error)
        : h("span.soft", { title: run.not_kept }, run.not_kept && "Details not kept"),
    ),
  );
}

function matchesNote({ runs, next, complete, counts }) {
  if (!complete) {
    return h(
      "p.note",
      { id: "incomplete" },
      "There may be more matches, because there are too many runs to search. Type more characters of the id.",
    );
  }
  if (!counts) return next && runs.length > 0 && h("p.note", "There may be more matches on the next page.");
  const total = finder.state ? counts[finder.state] ?? 0 : Object.values(counts).reduce((sum, each) => sum + each, 0);
  const shown = total > runs.length ? `, of which this page shows ${runs.length}` : "";
  return total > 0 && h("p.note", { id: "matches" }, `${plural(total, "run")} found${shown}.`);
}

export async function runsTab(name = "", state = "", prefix = "", parentJob = "", parent = "") {
  const answer = await findRuns(name, state, prefix, parentJob, parent);
  const { runs, next } = answer;
  const change = (work) => () => {
    work();
    pollIn(0);
  };
  const filters = Object.entries(RUN_FILTERS).map(([state, label]) => (
    h("button", {
      "aria-pressed": String(state === finder.state),
      onclick: change(() => {
        finder.state = state;
      }),
    }, label)
  ));
  return {
    main: [
      h("a.back", { href: name ? link("jobs", name) : link("jobs") }, `← ${name || "All jobs"}`),
      h(
        "div.bar.title",
        { id: "runs-title" },
        h(
          "div",
          h("h1", `Runs of ${name || "all jobs"}`),
          h(
            "p.soft",
            parent
              ? ["Submitted by ", h("a", { href: link("jobs", parentJob, parent) }, `${parentJob} ${parent}`)]
              : "Open and finished, as far as the backend keeps them",
          ),
        ),
        h(
          "div.actions",
          searchField("run-search", "Start of a run's id"),
          button(
            "Refresh",
            change(() => {
              finder.query = null;
            }),
          ),
        ),
      ),
      h("div.filters", { id: "run-filters", role: "group", "aria-label": "Show" }, filters),
      matchesNote(answer),
      h(
        "div.card.runs",
        { id: "run-list" },
        runs.length
          ? table(
            "found-runs",
            ["Run", "Status", "Started", "Duration", "Worker", "Details"],
            rowsOf("tr", runs, (run) => foundRow(run, !name)),
          )
          : next
          ? empty("No match on this page", "There may be some on the next.")
          : empty("No run matches", "Change the search or the filter."),
      ),
      (next || finder.pages.length > 1) &&
      h(
        "div.pages",
        { id: "run-pages" },
        finder.pages.length > 1 && button("Previous", change(() => finder.pages.pop())),
        h("span.soft", `Page ${finder.pages.length}`),
        next && button(
          "Next",
          change(() => {
            if (finder.pages.at(-1) !== next) finder.pages.push(next);
          }),
        ),
      ),
    ],
  };
}
