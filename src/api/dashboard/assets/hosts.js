// The hosts of a run that torchrun starts with the rendezvous backend: its seats, its spares and each takeover.

import { el, joined, moment, plural } from "./format.js";

/** With more seats, only the vacant ones get a line. */
const SEAT_ROWS_MAX = 16;

const row = (...cells) => el("div", "", cells.map((text, at) => el("span", at === 3 ? "detail" : "", text)));

export function hostsView({ name, state, round, hosts, spares, takeovers }, now) {
  const held = hosts.filter((host) => host !== null).length;
  const isLive = held + spares.length > 0;
  const counts = isLive && `${held} of ${plural(hosts.length, "host")}, ${plural(spares.length, "spare")}`;
  const seats = hosts.map((host, seat) => ({ host, seat }));
  const shown = seats.filter(({ host }) => isLive && (hosts.length <= SEAT_ROWS_MAX || host === null));
  const takeover = ({ seat, from, cause, lost_ms, to }) =>
    row(moment(lost_ms, now), "takeover", `seat ${seat}`, `${from} ${cause}; ${to ? `${to} took over` : "no host took over"}`);
  return el(
    "div",
    "hosts",
    el(
      "p",
      "goodput",
      el("b", "", `Launch ${name}`),
      el("span", state === "waiting for a host" ? "mark warn" : "muted", ` ${joined(state, `round ${round}`, counts)}`),
    ),
    el(
      "div",
      "events",
      shown.map(({ host, seat }) => row("", "host", `seat ${seat}`, host ?? "vacant")),
      spares.map((host) => row("", "spare", "", host)),
      [...takeovers].reverse().map(takeover),
    ),
  );
}
