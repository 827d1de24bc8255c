// Turns values into text and elements. Strings only ever become text nodes or attribute values.

export const UNKNOWN = "–";

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

export const count = (value) => (value == null ? UNKNOWN : whole.format(value));
export const compact = (value) => (value == null ? UNKNOWN : short.format(value));
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const percent = (share) => `${Math.floor(1000 * share) / 10}%`;
export const groupName = (shard) => (shard === null ? "meta group" : `shard ${shard}`);
export const joined = (...parts) => parts.filter(Boolean).join(" · ");

export function bytes(value) {
  if (value == null) return UNKNOWN;
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  let unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= 1000;
  return `${rounded.format(value)} ${units[unit]}`;
}

export function latency(seconds) {
  return seconds < 1 ? `${rounded.format(seconds * 1000)} ms` : `${rounded.format(seconds)} s`;
}

export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} d`;
}

/** Like `duration`, with tenths of a second for short times. */
export const span = (ms) => (ms < 10_000 ? `${(ms / 1000).toFixed(1)} s` : duration(ms));

/** The time of day, after the date unless that is the date of `now`. */
export function moment(ms, now) {
  const day = (ms) => new Date(ms).toLocaleDateString("en-GB", { day: "numeric", month: "short" });
  return day(ms) === day(now) ? clock(ms) : `${day(ms)} ${clock(ms)}`;
}

/** "shard 3", "shards 3, 5", or "40 shards" when there are too many to list. */
export function listed(noun, ids) {
  return ids.length > 6 ? plural(ids.length, noun) : `${noun}${ids.length === 1 ? "" : "s"} ${ids.join(", ")}`;
}

export function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}

const toNodes = (children) =>
  children
    .flat(Infinity)
    .filter((child) => child != null && child !== false && child !== "")
    .map((child) => (child instanceof Node ? child : new Text(child)));

/** Builds an element. `attributes` is an object or a class name; null, false and empty children are dropped. */
export const el = (tag, ...rest) => build(document.createElement(tag), ...rest);
export const svg = (tag, ...rest) => build(document.createElementNS("http://www.w3.org/2000/svg", tag), ...rest);

function build(element, attributes, ...children) {
  const named = typeof attributes === "string" ? { class: attributes } : attributes;
  for (const [name, value] of Object.entries(named)) {
    if (value !== "") element.setAttribute(name, value);
  }
  element.append(...toNodes(children));
  return element;
}

/** Sets the children of `parent`, changing only what differs, so that selections, tooltips and scrolling survive. */
export function update(parent, ...children) {
  const current = [...parent.childNodes];
  const wanted = toNodes(children);
  wanted.forEach((next, index) => {
    const old = current[index];
    if (!old) return parent.append(next);
    if (old.isEqualNode(next)) return;
    if (old.nodeName !== next.nodeName || old instanceof Text) return old.replaceWith(next);
    for (const name of old.getAttributeNames()) {
      if (!next.hasAttribute(name)) old.removeAttribute(name);
    }
    for (const { name, value } of next.attributes) old.setAttribute(name, value);
    update(old, [...next.childNodes]);
  });
  for (const old of current.slice(wanted.length)) old.remove();
}
