// The search for runs. It reads from the backend, so it is loaded on request instead of being polled.
import {
  app,
  badge,
  button,
  callApi,
  checkbox,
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
const PAGE_SIZE = 50;
// A search for a text shows what it has found so far at this interval.
const PROGRESS_MS = 1000;
// `pages` has the `after` of each page up to the current one.
const finder = { state: "", filters: null, pages: [""], query: null, answer: null };

// A link to the children of a run also gives a state, the start of their ids, and the parent's job and id.
async function findRuns(name, state, prefix, parentJob, parent) {
  const isNew = app.place !== app.route.join("/");
  if (isNew) finder.state = state;
  const typed = (!isNew && get("run-search")?.value.trim()) || "";
  const contains = get("run-start")?.checked ? "" : typed;
  const filters = String(
    new URLSearchParams({
      name,
      state: finder.state,
      prefix: (!contains && typed) || prefix,
      contains,
      parent_job: parentJob,
      parent,
    }),
  );
  if (isNew || finder.filters !== filters) Object.assign(finder, { filters, pages: [""] });
  const query = `${filters}&after=${encodeURIComponent(finder.pages.at(-1))}`;
  if (isNew || finder.query !== query) Object.assign(finder, { answer: await callApi(`api/runs?${query}`), query });
  if (contains) await fillPage(filters, query);
  return { ...finder.answer, contains };
}

const isUnfilled = ({ runs, next }) => next && runs.length < PAGE_SIZE;

// Each request for a text reads a limited number of runs, and often finds none, so join the answers.
async function fillPage(filters, query) {
  const until = performance.now() + PROGRESS_MS;
  while (finder.query === query && isUnfilled(finder.answer) && performance.now() < until) {
    const before = finder.answer;
    const more = await callApi(`api/runs?${filters}&after=${encodeURIComponent(before.next)}`);
    // Another poll has continued the search, or begun a new one.
    if (finder.answer !== before) return;
    finder.answer = { ...more, runs: [...before.runs, ...more.runs], complete: before.complete && more.complete };
  }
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

function matchesNote({ runs, next, complete, counts, contains }, searching) {
  if (searching) {
    return h("p.note", { id: "searching" }, "Still searching. A search for the start of an id is faster.");
  }
  if (!complete) {
    return h(
      "p.note",
      { id: "incomplete" },
      contains
        ? "There may be more matches, because the backend has too many runs, or has kept only the start of some ids."
        : "There may be more matches, because there are too many runs to search. Type more characters of the id.",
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
  const searching = Boolean(answer.contains && isUnfilled(answer));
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
    unfinished: searching,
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
          searchField("run-search", "Any part of a run's id"),
          h("div", { oninput: () => pollIn(0) }, checkbox("run-start", "Only at the start")),
          button(
            "Refresh",
            change(() => {
              finder.query = null;
            }),
          ),
        ),
      ),
      h("div.filters", { id: "run-filters", role: "group", "aria-label": "Show" }, filters),
      matchesNote(answer, searching),
      h(
        "div.card.runs",
        { id: "run-list" },
        runs.length
          ? table(
            "found-runs",
            ["Run", "Status", "Started", "Duration", "Worker", "Details"],
            rowsOf("tr", runs, (run) => foundRow(run, !name)),
          )
          : searching
          ? empty("No match yet", "Older runs are searched first.")
          : next
          ? empty("No match on this page", "There may be some on the next.")
          : empty("No run matches", "Change the search or the filter."),
      ),
      !searching && (next || finder.pages.length > 1) &&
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
