// The history of a lease name, as a timeline and as a table. A history lists its periods newest first.
import { app, badge, date, duration, given, h, plural, relative, rowsOf, seconds, table } from "./page.kit.js";
import { BADGES } from "./page.states.js";

const LANES_MAX = 8;
const PERIODS_LISTED = 10;
const TICKS = [0, 1 / 3, 2 / 3];
const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
const DAY_AND_CLOCK = new Intl.DateTimeFormat(undefined, {
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  hourCycle: "h23",
});

export function periodBadge({ end, reason }) {
  if (reason === "failed") return BADGES.failed;
  return {
    "": ["Held", "busy", "play"],
    released: ["Released", "good", "check"],
    expired: ["Expired", "warn", "clock"],
    revoked: ["Revoked", "warn", "cross"],
  }[end];
}

// During an outage, the history only reaches to the time at which it was read.
const knownUntil = () => app.readAt ?? app.now;

// The backend may have dropped the event with which a period began or ended, so either time can be null.
const beganAt = (period) => seconds(period.since);
const endedAt = (period) => (period.over ? seconds(period.until) : knownUntil());

// A killed holder stops working before its lease expires, and nobody knows when.
const hasExpired = (period) => period?.end === "expired";
const ledFor = (period) =>
  `${hasExpired(period) && given(period.held_for) ? "up to " : ""}${duration(period.held_for)}`;

// Return the [from, to] times at which nobody held the lease, up to `end`.
function gaps(periods, end) {
  const found = [];
  let covered = null;
  for (const { from, to } of [...periods, { from: end, to: end }].sort((a, b) => a.from - b.from)) {
    if (covered !== null && from > covered) found.push([covered, from]);
    covered = Math.max(covered ?? to, to);
  }
  return found;
}

// Draw one lane per holder. If the name should always have a holder (`continuous`), a further lane shows the gaps.
export function timeline(history, continuous, toNow) {
  const known = history.filter((period) => given(endedAt(period)));
  if (!known.length) return null;
  const begin = Math.min(...known.map((period) => beganAt(period) ?? endedAt(period)));
  const periods = known.map((period) => ({
    ...period,
    from: beganAt(period) ?? begin,
    to: Math.max(endedAt(period), beganAt(period) ?? begin),
  }));
  const end = Math.max(toNow ? knownUntil() : begin, ...periods.map((period) => period.to));
  const span = end - begin || 1;
  // A mark is at least 0.4 % wide, so that a gap of a millisecond is visible.
  const mark = (tone, from, to, title) =>
    h(`rect.${tone}`, {
      x: `${(99.6 * (from - begin)) / span}%`,
      width: `${Math.max(0.4, (99.6 * (to - from)) / span)}%`,
      height: "100%",
      rx: 2,
    }, h("title", title));
  const lane = (label, marks, kind = "holder") =>
    h(`div.lane.${kind}`, h("span", { title: label }, label), h("svg", marks));
  const holderLane = (label, own) =>
    lane(
      label,
      own.reverse().map((period) => {
        const [ending, tone] = periodBadge(period);
        return mark(
          tone,
          period.from,
          period.to,
          `${period.node_id} · ${ending} · ${date(beganAt(period))}, for ${ledFor(period)}`,
        );
      }),
    );
  const nodes = [...new Set(periods.map((period) => period.node_id))];
  const others = nodes.length > LANES_MAX ? nodes.splice(LANES_MAX - 1) : [];
  const format = span > 86400 || app.now - end > 86400 ? DAY_AND_CLOCK : CLOCK;
  const endings = new Map(periods.map(periodBadge).map((each) => [each[0], each]));
  return h(
    "div.timeline",
    { id: "timeline", role: "img", "aria-label": `Timeline of ${plural(periods.length, "period")}` },
    nodes.sort().map((node) => holderLane(node, periods.filter((period) => period.node_id === node))),
    others.length > 0 &&
      holderLane(`${others.length} others`, periods.filter((period) => others.includes(period.node_id))),
    continuous && lane(
      "No leader",
      gaps(periods, end).map(([from, to]) =>
        mark("calm", from, to, `Nobody held the lease for ${duration(to - from)}`)
      ),
      "gaps",
    ),
    h(
      "div.ticks",
      TICKS.map((share) => h("span", format.format((begin + share * span) * 1000))),
      h("span", end >= app.now ? "now" : format.format(end * 1000)),
    ),
    h("div.legend", [...endings.keys()].sort().map((label) => h(`span.${endings.get(label)[1]}`, label))),
  );
}

export function periodsTable(history, continuous) {
  const slots = history.some((period) => period.slot > 0);
  const rows = rowsOf("tr", history.slice(0, PERIODS_LISTED), (period, place) => {
    const before = history.slice(place + 1).find((each) => each.slot === period.slot);
    const gap = before?.until && period.since ? beganAt(period) - endedAt(before) : null;
    return h(
      "tr",
      { "data-key": period.token },
      h("td", { title: period.node_id }, period.node_id, slots && h("span.soft", ` · slot ${period.slot + 1}`)),
      h("td", badge(periodBadge(period))),
      h("td", relative(beganAt(period))),
      h("td", ledFor(period)),
      h("td", duration(gap), given(gap) && hasExpired(before) && h("small", "+ up to a lease time")),
      h("td.soft", String(period.token)),
    );
  });
  return table("periods", [
    "Leader",
    "Outcome",
    "Elected",
    "Led for",
    continuous ? "Gap before" : "Idle before",
    "Token",
  ], rows);
}
