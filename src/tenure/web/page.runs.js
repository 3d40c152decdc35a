"use strict";
// Commands for many runs, and the list of a job's failures.
const BATCH = 50;
const ERRORS_SHOWN = 100;
const DAYS = new Intl.DateTimeFormat(undefined, { dateStyle: "full" });
const bulk = { name: null, errors: [] };
const failureList = { query: null, answer: null };

const traceback = (frames, error) => h("code.traceback", frames && `Traceback (most recent call last):\n${frames}`, error && h("b", error));

// Send the command in batches. It stops at the first request that fails, because the next one would probably fail too.
async function sendBatches(name, runs, body, pastTense) {
  Object.assign(bulk, { name, errors: [] });
  for (let sent = 0; sent < runs.length; sent += BATCH) {
    tell(`${number(sent)} of ${plural(runs.length, "run")} done. Keep this page open.`);
    const { errors } = await ask("api/job", { ...body, name, runs: runs.slice(sent, sent + BATCH) }).catch((error) => {
      throw new Error(`Stopped after ${number(sent)} of ${plural(runs.length, "run")}. ${error.message}`);
    });
    bulk.errors.push(...errors);
  }
  const done = runs.length - bulk.errors.length;
  return bulk.errors.length ? `${number(done)} of ${plural(runs.length, "run")} ${pastTense}. The others are listed with their errors.` : `${plural(done, "run")} ${pastTense}.`;
}

// The runs are listed before the question, so the command never reaches a run or a call that appears after it.
function bulkButton(label, filter, pastTense, question, body) {
  return button(label, () => ask(`api/selection?${new URLSearchParams(filter)}`).then(({ runs, workers }) => {
    if (!runs.length) return tell("There are no such runs any more.");
    return confirmThen(question(plural(runs.length, "run"), workers), async () => sendBatches(filter.name, runs, body(), pastTense));
  }, (error) => tell(error.message)));
}

function cancelAll(filter) {
  const question = (runs) => ({ title: `Cancel ${runs}?`, confirmLabel: "Cancel them permanently", danger: true, message: `For each: ${CANCEL_MESSAGE}` });
  return bulkButton("Cancel all", filter, "cancelled", question, () => ({ command: "cancel" }));
}

function doubtActions(filter) {
  const yes = (runs) => ({
    title: `Did “${filter.step}” happen in ${runs}?`,
    confirmLabel: "Yes, continue",
    message: "They continue without calling again. Wherever you are wrong, this step is lost. You cannot take the answer back.",
    more: resultField("null"),
  });
  const no = (runs, workers) => ({
    title: `Call “${filter.step}” again in ${runs}?`,
    confirmLabel: "Call again",
    danger: true,
    message: `${workers.length ? `Stop these workers first, because they may only be frozen and still make their calls: ${workers.join(", ")}. ` : ""}Wherever you are wrong, this step happens twice. You cannot take the answer back.`,
    more: newKeyOption(),
  });
  return [
    bulkButton("All happened", filter, "resolved", yes, () => ({ command: "resolve", done: true, result: resultGiven() })),
    bulkButton("None happened", filter, "resolved", no, () => ({ command: "resolve", done: false, new_key: get("new-key").checked })),
  ];
}

function retryAll(filter) {
  const retry = (runs) => ({ title: `Retry ${runs}?`, confirmLabel: "Retry them", message: `For each: ${RETRY_MESSAGE}` });
  const start = (runs) => ({ title: `Start ${runs} now?`, confirmLabel: "Start them", message: "They start now instead of at their due times, and do not run again then." });
  const body = () => ({ command: "retry" });
  return filter.state === "scheduled" ? bulkButton("Start all now", filter, "started", start, body) : bulkButton("Retry all", filter, "retried", retry, body);
}

function bulkSection({ name, counts, doubts }) {
  const groups = [
    ...doubts.map(([step, count]) => [{ name, state: "in_doubt", step }, count, doubtActions]),
    ...["failed", "retrying", "scheduled"].map((state) => [{ name, state }, counts[state], retryAll]),
  ];
  const rows = groups.filter(([, count]) => count > 0).map(([filter, count, actions]) => h("li", { "data-key": `${filter.state} ${filter.step}` },
    badge(badgeFor(filter.state)), h("span", plural(count, "run"), given(filter.step) && ` at step “${filter.step}”`), h("div.actions", actions(filter), cancelAll(filter))));
  return app.admin && groups.some(([, count]) => count > 1) && h("ul.card.points", { id: "bulk", "aria-label": "Commands for many runs" }, rows);
}

function bulkErrorsSection({ name }) {
  const rows = bulk.errors.slice(0, ERRORS_SHOWN).map(({ id, error }) => h("tr", { "data-key": id }, h("td", h("a.name", { href: link("jobs", name, id) }, id)), h("td", error)));
  return bulk.name === name && rows.length > 0 && h("section", { id: "bulk-errors" },
    h("div.bar", h("h2", "Errors of your last command", h("span", number(bulk.errors.length))), button("Hide", () => { bulk.errors = []; pollIn(0); })),
    h("div.card.wrapped", table("refused", ["Run", "Error"], rows)));
}

function failureRow(name, group) {
  const runLink = (id) => h("a.name", { href: link("jobs", name, id) }, id);
  return h("li", { "data-key": group.id },
    h("div.bar", runLink(group.id), h("span.soft", date(group.at), group.node_id && ` · ${group.node_id}`), badge(group.state === "done" ? ["Succeeded later", "good", "check"] : badgeFor(group.state))),
    traceback(group.traceback, group.error),
    group.more > 0 && h("small", `And ${number(group.more)} more like it that day: `, group.others.map((id, place) => [place > 0 && ", ", runLink(id)]), group.more > group.others.length && ", …"));
}

// The server reads all of the job's runs for this list, so it is loaded on request instead of being polled.
async function failuresTab(name = "") {
  const query = String(new URLSearchParams({ name, search: get("failure-search")?.value ?? "", utc_offset: -new Date().getTimezoneOffset() }));
  if (failureList.query !== query || app.place !== `failures/${name}`) Object.assign(failureList, { answer: await ask(`api/failures?${query}`), query });
  const { total, found, groups } = failureList.answer;
  const days = new Map();
  for (const group of groups) {
    const day = DAYS.format(group.at * 1000);
    days.set(day, [...(days.get(day) ?? []), failureRow(name, group)]);
  }
  const refresh = () => { failureList.query = null; pollIn(0); };
  return { main: [
    h("a.back", { href: link("jobs", name) }, `← ${name}`),
    h("div.bar.title", { id: "failures-title" },
      h("div", h("h1", `Failures of ${name}`), h("p.soft", `${plural(total, "run")} with a failure within the job's retention`)),
      h("div.actions", searchField("failure-search", "Search errors, files and runs"), button("Refresh", refresh))),
    [...days].map(([day, rows]) => h("section", { "data-key": day }, h("h2", day), h("ol.card.failures", rows))),
    !found && h("div.card", total ? empty("No failure matches", "Change the search.") : empty("No failures", "A failure stays listed here even after later runs have succeeded.")),
    found > groups.length && h("p.note", `The newest ${groups.length} of ${number(found)} are shown. Search to find the others.`),
  ] };
}
