// Bulk commands for runs, and the list of a job's failures.
import { CANCEL_MESSAGE, newKeyOption, resultField, resultGiven, RETRY_MESSAGE } from "./page.commands.js";
import {
  app,
  badge,
  button,
  callApi,
  confirmThen,
  contained,
  date,
  empty,
  get,
  given,
  h,
  link,
  notify,
  number,
  plural,
  searchField,
  table,
} from "./page.kit.js";
import { pollIn } from "./page.polling.js";
import { badgeFor } from "./page.states.js";

const BATCH = 50;
const ERRORS_SHOWN = 100;
const DAYS = new Intl.DateTimeFormat(undefined, { dateStyle: "full" });
const bulk = { name: null, errors: [] };
const failureList = { query: null, answer: null };

export const traceback = (frames, error) =>
  h("code.traceback", frames && `Traceback (most recent call last):\n${frames}`, error && h("b", error));

// Send the command in batches. Stop at the first failed request, because the next would probably fail too.
async function sendBatches(name, runs, body, pastTense) {
  Object.assign(bulk, { name, errors: [] });
  for (let sent = 0; sent < runs.length; sent += BATCH) {
    notify(`${number(sent)} of ${plural(runs.length, "run")} done. Keep this page open.`);
    const { errors } = await callApi("api/job", { ...body, name, runs: runs.slice(sent, sent + BATCH) }).catch(
      (error) => {
        throw new Error(`Stopped after ${number(sent)} of ${plural(runs.length, "run")}. ${error.message}`);
      },
    );
    bulk.errors.push(...errors);
  }
  const done = runs.length - bulk.errors.length;
  return bulk.errors.length
    ? `${number(done)} of ${plural(runs.length, "run")} ${pastTense}. The others are listed with their errors.`
    : `${plural(done, "run")} ${pastTense}.`;
}

// Select the runs before asking for confirmation, so that the command cannot affect runs or calls that appear later.
function bulkButton(label, filter, pastTense, question, body) {
  return button(label, () =>
    callApi(`api/selection?${new URLSearchParams(filter)}`).then(({ runs, workers }) => {
      if (!runs.length) return notify("No runs match anymore.");
      return confirmThen(question(plural(runs.length, "run"), workers), async () => {
        const command = body();
        // Workers begin with the oldest run, and would otherwise win many of the races for it.
        return sendBatches(filter.name, command.command === "cancel" ? [...runs].reverse() : runs, command, pastTense);
      });
    }, (error) => notify(error.message)));
}

function cancelAll(filter) {
  const question = (runs) => ({
    title: `Cancel ${runs}?`,
    confirmLabel: "Cancel all permanently",
    danger: true,
    message: `This applies to each run. ${CANCEL_MESSAGE}`,
  });
  return bulkButton("Cancel all", filter, "cancelled", question, () => ({ command: "cancel" }));
}

function doubtActions(filter) {
  const { incident = false } = filter;
  const step = incident ? "the step in doubt" : `“${filter.step}”`;
  const yes = (runs) => ({
    title: `Did ${step} take effect in ${runs}?`,
    confirmLabel: "Yes, continue",
    message: "The runs continue without repeating the step, so any call that did not take effect never will. " +
      "This cannot be undone.",
    more: resultField(),
  });
  const no = (runs, workers) => ({
    title: `Repeat ${step}${incident ? " and all later steps" : ""} in ${runs}?`,
    confirmLabel: "Repeat step",
    danger: true,
    message: `${
      workers.length
        ? `Stop these workers first, because they may only be paused and could still make their calls: ${
          workers.join(", ")
        }. `
        : ""
    }Any call that did take effect will happen twice. This cannot be undone.`,
    more: newKeyOption(),
  });
  return [
    bulkButton(
      "Mark all as done",
      filter,
      "resolved",
      yes,
      () => ({ command: "resolve", incident, done: true, result: resultGiven() }),
    ),
    bulkButton(
      "Mark all as not done",
      filter,
      "resolved",
      no,
      () => ({ command: "resolve", incident, done: false, new_key: get("new-key").checked }),
    ),
  ];
}

function retryAll(filter) {
  const retry = (runs) => ({
    title: `Retry ${runs}?`,
    confirmLabel: "Retry runs",
    message: `This applies to each run. ${RETRY_MESSAGE}`,
  });
  const start = (runs) => ({
    title: `Start ${runs} now?`,
    confirmLabel: "Start runs",
    message: "The runs start now instead of at their due times.",
  });
  const body = () => ({ command: "retry" });
  return filter.state === "scheduled"
    ? bulkButton("Start all now", filter, "started", start, body)
    : bulkButton("Retry all", filter, "retried", retry, body);
}

export function bulkSection({ name, counts, doubts, incident_doubts: lost, unread }) {
  const groups = [
    [{ name, state: "in_doubt", incident: true }, lost, doubtActions],
    ...doubts.map(([step, count]) => [{ name, state: "in_doubt", step }, count, doubtActions]),
    ...["failed", "retrying", "scheduled"].map((state) => [{ name, state }, counts[state], retryAll]),
  ];
  const rows = groups.filter(([, count]) => count > 0).map(([filter, count, actions]) =>
    h(
      "li",
      { "data-key": `${filter.state} ${filter.step}` },
      badge(badgeFor(filter.state)),
      h(
        "span",
        filter.state === "in_doubt" && unread.in_doubt > 0 && "At least ",
        plural(count, "run"),
        filter.incident && " because of lost writes",
        given(filter.step) && ` at step “${filter.step}”`,
      ),
      h("div.actions", actions(filter), cancelAll(filter)),
    )
  );
  return app.admin && groups.some(([, count]) => count > 1) &&
    h("ul.card.points", { id: "bulk", "aria-label": "Bulk commands" }, rows);
}

export function bulkErrorsSection({ name }) {
  const rows = bulk.errors.slice(0, ERRORS_SHOWN).map(({ id, error }) =>
    h("tr", { "data-key": id }, h("td", h("a.name", { href: link("jobs", name, id) }, id)), h("td", error))
  );
  return bulk.name === name && rows.length > 0 &&
    h(
      "section",
      { id: "bulk-errors" },
      h(
        "div.bar",
        h("h2", "Errors from your last command", h("span", number(bulk.errors.length))),
        button("Hide", () => {
          bulk.errors = [];
          pollIn(0);
        }),
      ),
      h("div.card.wrapped", table("refused", ["Run", "Error"], rows)),
    );
}

function failureRow(name, group) {
  const runLink = (id) => h("a.name", { href: link("jobs", name, id) }, id);
  return h(
    "li",
    { "data-key": group.id },
    h(
      "div.bar",
      runLink(group.id),
      h("span.soft", date(group.at), group.node_id && ` · ${group.node_id}`),
      badge(group.state === "done" ? ["Succeeded later", "good", "check"] : badgeFor(group.state)),
    ),
    traceback(group.traceback, group.error),
    group.more > 0 &&
      h(
        "small",
        `And ${number(group.more)} more with the same traceback that day: `,
        group.others.map((id, place) => [place > 0 && ", ", runLink(id)]),
        group.more > group.others.length && ", …",
      ),
  );
}

// The server reads thousands of runs for this list, so it is loaded on request instead of being polled.
export async function failuresTab(name = "") {
  const query = String(
    new URLSearchParams({
      name,
      search: get("failure-search")?.value ?? "",
      utc_offset: String(-new Date().getTimezoneOffset()),
    }),
  );
  if (failureList.query !== query || app.place !== `failures/${name}`) {
    Object.assign(failureList, { answer: await callApi(`api/failures?${query}`), query });
  }
  const { total, found, groups, command } = failureList.answer;
  const days = new Map();
  for (const group of groups) {
    const day = DAYS.format(group.at * 1000);
    days.set(day, [...(days.get(day) ?? []), contained("li", group.id, () => failureRow(name, group))]);
  }
  const refresh = () => {
    failureList.query = null;
    pollIn(0);
  };
  return {
    main: [
      h("a.back", { href: link("jobs", name) }, `← ${name}`),
      h(
        "div.bar.title",
        { id: "failures-title" },
        h(
          "div",
          h("h1", `Failures of ${name}`),
          h("p.soft", `${plural(total, "run")} with a failure within the job's retention period`),
        ),
        h("div.actions", searchField("failure-search", "Search errors, files and runs"), button("Refresh", refresh)),
      ),
      [...days].map(([day, rows]) => h("section", { "data-key": day }, h("h2", day), h("ol.card.failures", rows))),
      !found && h(
        "div.card",
        total
          ? empty("No failure matches", "Change the search.")
          : empty("No failures", "A failure stays listed here even after later runs have succeeded."),
      ),
      found > groups.length &&
      h("p.note", `The newest ${groups.length} of ${number(found)} are shown. Search to find the others.`),
      h(
        "p.soft",
        "This list covers about 2,000 runs in each state. ",
        h("code", command),
        " reads them all.",
      ),
    ],
  };
}
