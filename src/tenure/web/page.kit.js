// Helpers shared by all tabs. Strings from the server are untrusted, so they are inserted as text, never as HTML.
import { pollIn } from "./page.polling.js";

/** @returns {any} The caller knows which kind of element has this id. */
export const get = (id) => document.getElementById(id);
const SVG_TAGS = new Set(["svg", "path", "rect", "circle", "title"]);
const HANDLERS = ["onclick", "oninput", "onkeydown"];
export const app = {
  admin: false,
  now: 0,
  overview: null,
  health: null,
  readAt: null,
  // The parts of the URL fragment when the latest poll began.
  route: [""],
  // The page that is shown, whether it describes an outage itself, and the error of the latest poll.
  place: null,
  live: false,
  failed: null,
};

// Create an element, as in h("p.soft", { title: "…" }, "text", child). Skips false, null and undefined children.
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const made = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length) made.setAttribute("class", classes.join(" "));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) made[name] = value;
    else if (given(value)) made.setAttribute(name, value);
  }
  made.append(...children.flat(3).filter(given));
  return made;
}

export function given(value) {
  return value !== false && value !== null && value !== undefined;
}

// Update the children of `parent` to match `wanted`. Existing nodes are reused, which preserves the focus, the
// selection and the scroll position.
export function show(parent, wanted) {
  const key = (node) => `${node.nodeName} ${node.dataset?.key ?? node.id ?? ""}`;
  const spare = new Map();
  for (const node of parent.childNodes) {
    spare.has(key(node)) ? spare.get(key(node)).push(node) : spare.set(key(node), [node]);
  }
  const nodes = wanted.flat(3).filter(given).map((node) => {
    const old = spare.get(key(node))?.shift();
    if (old) update(old, node);
    return old || node;
  });
  for (const left of spare.values()) for (const node of left) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) node === next ? (next = next.nextSibling) : parent.insertBefore(node, next);
}

function update(old, node) {
  if (node.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const name of HANDLERS) old[name] = node[name];
  show(old, [...node.childNodes]);
}

const ICONS = {
  check: "M5 8.2l2 2 4-4.4",
  cross: "M5.7 5.7l4.6 4.6m0-4.6l-4.6 4.6",
  clock: "M8 4.5V8l2.3 1.5",
  question: "M6.2 6.3a1.85 1.85 0 1 1 2.7 1.7c-.6.3-.9.6-.9 1.2m0 2.3v0",
  alert: "M8 4.6v4m0 2.7v0",
  play: "M6.7 5.6v4.8L10.6 8z",
  pause: "M6.4 5.6v4.8m3.2-4.8v4.8",
  dash: "M5.4 8h5.2",
};

export function icon(name) {
  return h(
    "svg.icon",
    { viewBox: "0 0 16 16", "aria-hidden": "true" },
    h("circle", { cx: 8, cy: 8, r: 8 }),
    h("path", { d: ICONS[name] }),
  );
}

// For accessibility, a badge always has an icon and a label in addition to its color.
/** @param {string[]} parts */
export const badge = ([label, tone, sign]) => h(`span.badge.${tone}`, icon(sign), label);
export const button = (label, work, kind) =>
  h(kind ? `button.${kind}` : "button", { onclick: work, "data-key": label }, label);
export const empty = (title, ...text) => h("div.empty", h("strong", title), h("p", text));
export const number = (count) => count.toLocaleString("en");
export const plural = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;
export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;
export const link = (...parts) =>
  `#/${parts.map((part) => encodeURIComponent(String(part).toWellFormed?.() ?? part)).join("/")}`;
export const facts = (pairs) =>
  h(
    "dl.facts",
    pairs.filter(([, value]) => given(value)).map(([name, value]) => h("div", h("dt", name), h("dd", value))),
  );

// A headline is only green if the health check has found nothing, on this page or any other.
export function headline(tone, sign, title, text, ...more) {
  return h(
    `div.headline.${tone === "good" && app.health?.found !== 0 ? "calm" : tone}`,
    { id: "headline" },
    icon(sign),
    h("div", h("h1", title), h("p", text)),
    more,
  );
}

// Return what `render` returns. If it fails, return a `tag` element with the error, so that the rest of the page works.
export function contained(tag, label, render) {
  try {
    return render();
  } catch (error) {
    console.error(error);
    const text = `${typeof label === "string" ? label : "This entry"} cannot be shown: ${error}`;
    const message = h("code.error", text);
    return h(`${tag}.broken`, tag === "tr" ? h("td", message) : message);
  }
}

// Like `entries.map(render)`, where `render` returns a `tag` element, but an error only affects its own row.
export const rowsOf = (tag, entries, render) =>
  entries.map((entry, place) => contained(tag, entry?.name ?? entry?.subject ?? entry?.id, () => render(entry, place)));

export function table(id, columns, rows) {
  for (const row of rows) if (row.matches(".broken")) row.firstChild.colSpan = columns.length;
  return h(
    `table.${id}`,
    h("thead", h("tr", columns.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", { id }, rows),
  );
}

export function searchField(id, label, onEnter) {
  const onkeydown = (event) => {
    if (event.key === "Enter") onEnter?.(event.target.value.trim());
  };
  const attributes = {
    id,
    type: "search",
    placeholder: label,
    "aria-label": label,
    autocomplete: "off",
    spellcheck: "false",
  };
  return h("input", { ...attributes, oninput: () => pollIn(150), onkeydown });
}

export function filterButtons(labels, chosen, counts, choose) {
  return h(
    "div.filters",
    { role: "group", "aria-label": "Show" },
    Object.entries(labels).map(([filter, label]) => (
      h(
        "button",
        { "aria-pressed": String(filter === chosen), onclick: choose(filter) },
        label,
        h("span", number(counts[filter])),
      )
    )),
  );
}

export const seconds = (text) => (text ? Date.parse(text) / 1000 : null);

export function duration(seconds) {
  if (!given(seconds)) return "–";
  const s = Math.max(0, seconds);
  const two = (large, unit, small, smallUnit) =>
    `${Math.floor(large)} ${unit}${small >= 1 && large < 10 ? ` ${Math.floor(small)} ${smallUnit}` : ""}`;
  if (s < 0.9995) return `${Math.round(s * 1000)} ms`;
  if (s < 10) return `${+s.toFixed(1)} s`;
  if (s < 60) return `${Math.floor(s)} s`;
  if (s < 3600) return two(s / 60, "min", s % 60, "s");
  if (s < 86400) return two(s / 3600, "h", (s % 3600) / 60, "min");
  return two(s / 86400, "d", (s % 86400) / 3600, "h");
}

const DATES = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });
export const date = (
  at,
) => (Number.isFinite(new Date(at * 1000).getTime()) && given(at) ? DATES.format(at * 1000) : "unknown");

// Format a time relative to the server's clock, as in "5 min ago" or "in 2 h".
export function relative(at) {
  if (!given(at)) return "–";
  const away = Math.abs(at - app.now);
  const span = duration(away < 60 ? Math.round(away) : away - (away % 60));
  return h("time", { title: date(at) }, away < 1 ? "now" : at < app.now ? `${span} ago` : `in ${span}`);
}

// JSON that is sent as it was typed, because JavaScript would round large integers. Throws if it is invalid.
export class TypedJson {
  constructor(text) {
    JSON.parse(text);
    this.text = text;
  }
}

function encode(body) {
  const fields = Object.entries(body)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `"${name}":${value instanceof TypedJson ? value.text : JSON.stringify(value)}`);
  return `{${fields.join(",")}}`;
}

export async function callApi(path, body) {
  const csrf = app.overview?.csrf ? Object.fromEntries([app.overview.csrf]) : {};
  const options = body &&
    {
      method: "POST",
      headers: { "X-Tenure": "1", "Content-Type": "application/json", ...csrf },
      body: encode(body),
    };
  // During an outage, ask for the data that the server last read, instead of waiting for the backend.
  const old = !body && Boolean(app.overview?.outage);
  const query = old ? `${path.includes("?") ? "&" : "?"}last_read` : "";
  // Build the URL from the origin, because fetch() rejects URLs with credentials, such as http://viewer:…@host/.
  const response = await fetch(location.origin + location.pathname + path + query, {
    ...options,
    signal: AbortSignal.timeout(30000),
  }).catch(() => {
    throw new Error(`Cannot reach the dashboard server.${body ? " Check whether the command took effect." : ""}`);
  });
  if (response.redirected) throw new Error("Your session has ended. Reload the page to log in again.");
  const answer = await response.json().catch(() => ({}));
  if (!response.ok) {
    const unknown = body && answer.applied === "unknown"
      ? " The command may or may not have taken effect. Check again in a moment."
      : "";
    const hint = body && response.status === 400 && answer.hint ? `; ${answer.hint}` : "";
    const error = answer.error || `The server responded with status ${response.status}.`;
    throw Object.assign(new Error(error + hint + unknown), { status: response.status });
  }
  if (old && given(answer.age)) app.readAt = app.now - answer.age;
  return answer;
}

// Handles an error of `callApi`: a 404 becomes undefined.
export function unlessMissing(error) {
  if (error.status !== 404) throw error;
}

let newsTimer = null;

export function notify(text) {
  // Close and reopen the popover, so that it appears above any open dialog.
  get("news").togglePopover?.(false);
  get("news").textContent = text;
  get("news").togglePopover?.(true);
  clearTimeout(newsTimer);
  newsTimer = setTimeout(() => {
    get("news").textContent = "";
  }, 6000);
}

export const checkbox = (id, text) => h("label.option", h("input", { id, type: "checkbox" }), text);

// Ask the admin for confirmation, then call `work`, which returns the notification to show.
export function confirmThen({ title, message, confirmLabel, danger = false, more = null }, work) {
  const dialog = get("confirm");
  get("confirm-title").textContent = title;
  get("confirm-text").textContent = message;
  get("confirm-more").replaceChildren(...(more ? [more] : []));
  Object.assign(get("confirm-yes"), { textContent: confirmLabel, className: danger ? "danger" : "primary" });
  dialog.returnValue = "no";
  dialog.onclose = async () => {
    if (dialog.returnValue !== "yes") return;
    notify(await work().catch((error) => error.message));
    pollIn(0);
  };
  dialog.showModal();
}
