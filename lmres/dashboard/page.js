"use strict";
// Builds the page from data: those within the page, or those of its server, which are asked for every second.
// All text from other hosts becomes text nodes and plain attributes, never markup.

const PHASES = ["detect", "decide", "stop", "rendezvous", "start", "restore", "first_step"];
const MAX_NODES = 5; // in the timeline of a recovery; the slowest
const FRESH_S = 3; // an older heartbeat stands out
const RESULTS = {
  restart: "workers restarted",
  replace: "node replaced",
  shrink: "fewer nodes",
  stop: "the run was stopped",
  pending: "no plan yet",
};
const SIGNS = {ok: "●", warning: "▲", stopped: "■", failed: "✕"};
const MAX_COSTS = 6; // below the chart; the newest
const DONE = { // with steps, after bad numbers
  repeated: "repeated",
  rolled_back: "rolled back",
  left_out: "left out",
  reported: "only reported",
  stopped: "ended the run",
};
const SVG = ["svg", "polyline"];
const TICKS_S = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200];
const DAY_S = 86400;

const byId = (id) => document.getElementById(id);
const words = (name) => String(name).replaceAll("_", " ");
const known = (value) => value !== null && value !== undefined && value !== "";
const seconds = (value) => (known(value) ? `${value.toFixed(2)} s` : "–");
const number = (value) => (known(value) ? value.toLocaleString("en") : "–");
const percent = (share) => (known(share) ? `${(share * 100).toFixed(1)} %` : "–");
const counted = (count, one, several = `${one}s`) => `${number(count)} ${count === 1 ? one : several}`;
const lost = (steps) => known(steps) && `${counted(steps, "step")} lost`;
const day = (time) => new Date(time * 1000).toLocaleDateString("en", {month: "short", day: "numeric"});

// In the browser's zone. The date is left out on the day of `now`.
function clock(time, now, timeStyle = "medium") {
  const isToday = known(now) && Math.abs(now - time) < DAY_S && day(time) === day(now);
  return (isToday ? "" : `${day(time)} `) + new Date(time * 1000).toLocaleTimeString("en-GB", {timeStyle});
}

function duration(total) {
  const parts = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const first = parts.findIndex(([size]) => total >= size);
  if (first < 0) return "0 s";
  const [[large, name], [small, rest] = [1, ""]] = parts.slice(first);
  const more = Math.floor((total % large) / small);
  return `${Math.floor(total / large)} ${name}${rest && more ? ` ${more} ${rest}` : ""}`;
}

// -- elements ---------------------------------------------------------------------------------------------------------

// h("p.note", {id: "x"}, "text", other) makes <p class="note" id="x">. Children that are null or false are left out.
function h(kind, attributes, ...children) {
  const [name, ...classes] = kind.split(".");
  const element = SVG.includes(name)
    ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  for (const [key, value] of Object.entries(attributes || {})) if (known(value)) element.setAttribute(key, value);
  element.append(...children.flat(9).filter((child) => known(child) && child !== false));
  return element;
}

// Make an element equal to a new one, but keep what has not changed. So the focus, selected text and opened parts stay.
function update(old, made) {
  const isSame = old.nodeName === made.nodeName && old.id === made.id;
  if (!isSame) return old.replaceWith(made);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== made.data) old.data = made.data;
    return undefined;
  }
  for (const {name} of [...old.attributes]) {
    if (!made.hasAttribute(name) && name !== "open" && name !== "style") old.removeAttribute(name);
  }
  for (const {name, value} of made.attributes) {
    if (old.getAttribute(name) !== value && name !== "open" && name !== "style") old.setAttribute(name, value);
  }
  if (old.style.cssText !== made.style.cssText) old.style.cssText = made.style.cssText;
  const wanted = [...made.childNodes];
  const named = new Map([...old.children].filter((child) => child.id).map((child) => [child.id, child]));
  wanted.forEach((child, place) => {
    const here = old.childNodes[place];
    const earlier = child.id ? named.get(child.id) : here && !here.id ? here : null;
    if (!earlier) return old.insertBefore(child, here || null);
    if (earlier !== here) old.insertBefore(earlier, here || null);
    return update(earlier, child);
  });
  while (old.childNodes.length > wanted.length) old.lastChild.remove();
  return undefined;
}

function show(...parts) {
  const focused = document.activeElement;
  const main = byId("main");
  update(main, h("main", {id: "main"}, parts));
  if (focused !== document.activeElement && focused.isConnected) focused.focus();
}

// The page's policy allows no style attributes, only this way. The values are shares of the parent.
function placed(element, shares) {
  for (const [side, share] of Object.entries(shares)) element.style[side] = `${share * 100}%`;
  return element;
}

const tag = (text, kind = "") => h(`span.tag${kind}`, null, text);
const fact = ([name, ...value]) => h("div", null, h("dt", null, name), h("dd", null, value));
const facts = (pairs) => h("dl.facts", null, pairs.map(fact));

// -- incidents --------------------------------------------------------------------------------------------------------

function incidentList(incidents) {
  const newestFirst = [...incidents].reverse();
  const count = incidents.length ? `${incidents.length}, newest first` : "";
  return h("section", {"aria-labelledby": "incidents"},
    h("h2", {id: "incidents"}, "Incidents ", h("small", null, count)),
    incidents.length ? newestFirst.map(incidentItem) : h("p.quiet", null, "None so far."));
}

function incidentItem(incident) {
  const name = known(incident.replica) ? `${incident.replica}.${incident.id}` : incident.id;
  const when = known(incident.time) ? `planned ${clock(incident.time)}` : "";
  const after = known(incident.run_s) ? `${duration(incident.run_s)} into the run` : "";
  const result = incident.rehearsal ? "rehearsal" : incident.rollback ? "rollback"
    : incident.newcomers?.length ? "more nodes" : RESULTS[incident.action] || incident.action;
  const took = incident.result === "failed" ? ", no step before the next plan"
    : known(incident.result) ? `, ${incident.result} in ${seconds(incident.total_s)}` : "";
  const level = [known(incident.level) && `level ${words(incident.level)}`, lost(incident.steps_lost)];
  const title = incident.failure_class === "none"
    ? [h("strong", null, result), took]
    : [h("strong", null, words(incident.failure_class)), `: ${result}${took}`];
  return h("details.incident", {id: `incident-${incident.replica ?? ""}-${incident.id}`},
    h("summary", null,
      h("span.title", null, title),
      h("span.cause", null, incident.cause),
      h("span.quiet", null, [`incident ${name}`, ...level, after, when].filter(Boolean).join(" · "))),
    h("div.body", null, phases(incident), startParts(incident), evidence(incident), activity(incident),
      rank0(incident), plan(incident)));
}

function phases(incident) {
  if (incident.action === "stop" || !incident.phases.length) return null;
  const total = (node) => PHASES.reduce((sum, name) => sum + (node.phases[`${name}_s`] || 0), 0);
  const nodes = [...incident.phases].sort((a, b) => total(b) - total(a));
  const longest = total(nodes[0]) || 1;
  const hidden = nodes.length - MAX_NODES;
  return h("section", null, h("h3", null, "Recovery"),
    known(incident.level_reason) && h("p", null, `Not exact: ${incident.level_reason}`),
    incident.result === "recovered" && h("p", null, `Verified: ${incident.verified}`),
    nodes.slice(0, MAX_NODES).map((node) => {
      const seen = PHASES.filter((name) => known(node.phases[`${name}_s`]));
      const bar = h("div.bar", {"aria-hidden": "true"},
        seen.map((name) => placed(h(`span.${name}`), {width: node.phases[`${name}_s`] / longest})));
      return h("div.recovery", null, h("strong", null, node.node_id), ` ${seconds(total(node))}`, bar,
        h("ul.legend", null, seen.map((name) => h("li", null, h(`i.${name}`, {"aria-hidden": "true"}),
          `${words(name)} ${seconds(node.phases[`${name}_s`])}`))));
    }),
    hidden > 0 && h("p.quiet", null, `${counted(hidden, "more node was", "more nodes were")} faster.`));
}

function startParts(incident) {
  const largest = incident.largest_part;
  if (!largest) return null;
  const total = (node) => Object.values(node.start_parts).reduce((sum, part) => sum + part, 0);
  const nodes = incident.phases.filter((node) => node.start_parts).sort((a, b) => total(b) - total(a));
  const parts = (node) => Object.entries(node.start_parts).filter(([, time]) => time >= 0.005)
    .sort((a, b) => b[1] - a[1]).map(([name, time]) => h("li", null, `${words(name)} ${seconds(time)}`));
  return h("section", null, h("h3", null, "From the workers' start to their first step"),
    nodes.slice(0, MAX_NODES).map((node) => h("div.recovery", null,
      h("strong", null, node.node_id), ` ${seconds(total(node))}`, h("ul.legend", null, parts(node)))),
    h("p", null, `The largest part is ${words(largest.part)} (${seconds(largest.time_s)}): ${largest.advice}`));
}

function evidence(incident) {
  return h("section", null, h("h3", null, "Evidence"),
    incident.evidence.length ? h("ol.evidence", null, incident.evidence.map((item) => h("li", null,
      item.first && tag("first cause", ".bad"), " ", item.headline,
      h("div.quiet", null, [
        known(item.at_s) && `+${seconds(item.at_s)}`,
        item.reporter ? `seen by ${item.reporter}` : "from the plan",
        item.weight !== "unknown" && item.weight,
        known(item.pid) && `pid ${item.pid}`,
      ].filter(Boolean).join(" · ")),
      printed(item))))
      : h("p.quiet", null, "None."));
}

// The traceback of an exception, or what a crashed worker printed last. It is closed if another failure was the cause.
function printed(item) {
  const lines = item.exception ? item.exception.last_lines : item.output;
  if (!lines.length) return null;
  const isEcho = item.weight === "secondary" && !item.first;
  return h("details", isEcho ? null : {open: "open"},
    h("summary", null, item.exception ? "Traceback" : "Last lines"), stack(lines, item.headline));
}

function rank0(incident) {
  if (!incident.rank0_output.length) return null;
  return h("section", null, h("h3", null, "Last lines of rank 0"), stack(incident.rank0_output, "rank 0"));
}

const stack = (lines, name) => h("pre", {tabindex: "0", "aria-label": `Lines: ${name}`}, lines.join("\n"));

// What the workers were doing. The stack of a blamed one is open.
function activity(incident) {
  if (!incident.workers.length) return null;
  const blamed = new Set(incident.evidence.filter((item) => item.first).map((item) => item.rank));
  const order = [...incident.workers].sort((a, b) => blamed.has(b.rank) - blamed.has(a.rank) || a.rank - b.rank);
  return h("section", null, h("h3", null, "What the workers were doing"), order.map((worker) => {
    const name = `rank ${worker.rank} on ${worker.node_id}`;
    const doing = [
      worker.phase ? `${words(worker.phase)} for ${seconds(worker.phase_s)}` : "not known",
      known(worker.step) && `step ${worker.step}`,
      worker.last && `last collective ${worker.last}`,
      worker.state && `process state ${worker.state}`,
    ].filter(Boolean).join(", ");
    const title = [h("strong", null, name), ": ", doing, " ", blamed.has(worker.rank) && tag("blamed", ".bad")];
    if (!worker.stack.length) return h("p", null, title);
    return h("details.worker", blamed.has(worker.rank) ? {open: "open"} : null,
      h("summary", null, title), stack(worker.stack, name));
  }));
}

function plan(incident) {
  const moved = incident.moves.filter((move) => known(move.before) && move.before !== move.after);
  const once = (reason) => (incident.reason.includes(reason) ? "see the decision" : reason);
  const rows = [
    ["Decision", incident.decision || incident.reason],
    ...moved.map((move) => [`Slot ${move.slot}`, `${move.before} → ${move.after || "empty"}`]),
    known(incident.healed_from) && ["Got the state from", `replica ${incident.healed_from}`],
    ...incident.quarantined.map((item) => [
      `${incident.failure_class === "drain" ? "Drained" : "Quarantined"} ${item.node_id}`,
      once(item.reason),
    ]),
    ...Object.entries(incident.dismissed).map(([node, reason]) => [`Dismissed ${node}`, once(reason)]),
    incident.charged.length > 0 && ["Spends a restart", incident.charged.join(", ")],
    known(incident.exit_code) && ["Exit code of the agents", incident.exit_code],
    known(incident.plan_id) && ["Plan", incident.plan_id],
  ];
  return h("section", null, h("h3", null, "Plan"), facts(rows.filter(Boolean)));
}

// -- the chart --------------------------------------------------------------------------------------------------------

// The first of 1, 2, 5, 10, 20 and so on that is at least so large.
function round(least, smallest = 1) {
  const power = 10 ** Math.floor(Math.log10(Math.max(least, smallest)));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= least);
}

function multiples(size, low, high) {
  const first = Math.ceil(low / size);
  return Array.from({length: Math.floor(high / size) - first + 1}, (_, place) => (first + place) * size);
}

// Round clock times between start and end, far enough apart for their texts.
function timeTicks(start, end, pixels) {
  const perPixel = (end - start) / pixels;
  const wide = day(start) === day(end) ? 75 : 100;
  const size = TICKS_S.find((each) => each >= wide * perPixel) || round((55 * perPixel) / DAY_S) * DAY_S;
  const text = (time) => (size < DAY_S ? clock(time, end, size < 60 ? "medium" : "short") : day(time + DAY_S / 2));
  const zone = new Date(end * 1000).getTimezoneOffset() * 60;
  return multiples(size, start - zone, end - zone).map((local) => [local + zone, text(local + zone)]);
}

// The points are shares of the width and the height.
function line(points) {
  const texts = points.map(([x, y]) => `${(x * 1000).toFixed(1)},${(1000 - y * 1000).toFixed(1)}`);
  return h("svg", {viewBox: "0 0 1000 1000", preserveAspectRatio: "none"}, h("polyline", {points: texts.join(" ")}));
}

function chart({points, interruptions, removed}) {
  const steps = points.map(([, step]) => step);
  const [least, most] = [Math.min(...steps), Math.max(...steps)];
  if (!points.length || least === most || points[0][0] === points.at(-1)[0]) return null;
  const [[start], [end]] = [points[0], points.at(-1)];
  const size = round((most - least) / 4);
  const [low, high] = [Math.floor(least / size) * size, most + (most - least) / 20];
  const x = (time) => Math.max(0, (time - start) / (end - start));
  const y = (step) => (step - low) / (high - low);
  const pixels = Math.max(200, byId("main").clientWidth - 120);
  let free = Infinity; // an incident's name is left out where that of a newer one is
  const bands = [...interruptions].reverse().map((each) => {
    const hasRoom = (free - x(each.time)) * pixels > 14 + 8 * each.name.length;
    if (hasRoom) free = x(each.time);
    const band = h("div.band", {title: `${words(each.kind)}: ${each.cost}`}, hasRoom && tag(each.name, ".bad"));
    return placed(band, {left: x(each.time), width: Math.min(1, x(each.time + each.total_s)) - x(each.time)});
  });
  const shown = interruptions.slice(-MAX_COSTS);
  const earlier = interruptions.length - shown.length + removed;
  const about = `From step ${points[0][1]} at ${clock(start, end)} to step ${points.at(-1)[1]} at ${clock(end, end)}`;
  return h("section", {"aria-labelledby": "steps"}, h("h2", {id: "steps"}, "Steps over time"),
    h("div.chart", null,
      h("div.frame", {role: "img", "aria-label": about},
        h("span.widest", null, number(Math.floor(high))),
        h("div.plot", null,
          multiples(size, low, high).map((step) => placed(h("div.level", null, h("span", null, number(step))),
            {bottom: y(step)})),
          timeTicks(start, end, pixels).filter(([time]) => (1 - x(time)) * pixels > 20)
            .map(([time, text]) => placed(h("span.tick", null, text), {left: x(time)})),
          bands,
          line(points.map(([time, step]) => [x(time), y(step)])))),
      shown.length > 0 && h("ul.costs", null,
        earlier > 0 && h("li.quiet", null, `${earlier} earlier${removed ? `, ${removed} of them not marked` : ""}`),
        shown.map((each) => h("li", null, tag(each.name, ".bad"), h("span", null,
          `${clock(each.time, end)} `, h("strong", null, words(each.kind)), ": ",
          h("span.cost", null, each.cost)))))));
}

const short = (value) => (known(value) ? String(Number(value.toPrecision(4))) : "not finite");

function lossChart({points, abandoned, marks, steps: [start, end], scale: [least, most]}) {
  if (start === end) return null;
  const span = Math.max(most - least, Math.abs(most) / 100) || 1;
  const size = round(span / 4, 1e-300);
  const [low, high] = [Math.floor(least / size) * size, least + span * 1.05];
  const x = (step) => Math.max(0, (step - start) / (end - start));
  const y = (loss) => (known(loss) ? Math.max(0, Math.min(1, (loss - low) / (high - low))) : 1);
  const pixels = Math.max(200, byId("main").clientWidth - 120);
  const levels = multiples(size, low, high);
  const dot = (kind, [, step, loss]) => placed(
    h(`i.dot${kind}${known(loss) ? "" : ".gap"}`, {title: `step ${number(step)}: ${short(loss)}`}),
    {left: x(step), bottom: y(loss)});
  const text = ({first, last, action}) => [h("strong", null, DONE[action]),
    first === last ? `: step ${number(first)}` : `: steps ${number(first)} to ${number(last)}`];
  const key = (kind, ...about) => h("li", null, h(`i.${kind}`, {"aria-hidden": "true"}), h("span", null, about));
  const gaps = [...points, ...abandoned].some(([, , loss]) => !known(loss));
  const told = ([, step, loss]) => `${short(loss)} at step ${number(step)}`;
  const about = `From ${told(points[0])} to ${told(points.at(-1))}`;
  return h("section", {"aria-labelledby": "loss"}, h("h2", {id: "loss"}, "Loss over the steps"),
    h("div.chart", null,
      h("div.frame", {role: "img", "aria-label": about},
        h("span.widest", null, levels.map(short).sort((a, b) => b.length - a.length)[0]),
        h("div.plot", null,
          levels.map((loss) => placed(h("div.level", null, h("span", null, short(loss))), {bottom: y(loss)})),
          multiples(round(((end - start) * 80) / pixels), start, end).filter((step) => (1 - x(step)) * pixels > 20)
            .map((step) => placed(h("span.tick", null, number(step)), {left: x(step)})),
          marks.map((each) => placed(h(`div.mark.${each.action}`, {title: h("p", null, text(each)).textContent}),
            {left: x(each.first), width: x(each.last) - x(each.first)})),
          line(points.filter(([, , loss]) => known(loss)).map(([, step, loss]) => [x(step), y(loss)])),
          points.filter(([, , loss]) => y(loss) === 1).map((point) => dot("", point)),
          abandoned.map((point) => dot(".abandoned", point)))),
      h("ul.costs", null,
        marks.length > MAX_COSTS && h("li.quiet", null, `${marks.length - MAX_COSTS} earlier`),
        marks.slice(-MAX_COSTS).map((each) => key(`mark.${each.action}`, text(each))),
        abandoned.length > 0 && key("dot.abandoned", "abandoned when the run went back"),
        gaps && key("dot.gap", "no finite loss"),
        points.some(([, , loss]) => known(loss) && y(loss) === 1) && key("dot", "above the scale"))));
}

// -- the run ----------------------------------------------------------------------------------------------------------

function runParts(view, incidents, trouble) {
  const run = view.status;
  const health = trouble && view.health === "ok" && !view.ended ? "warning" : view.health;
  const count = run.warnings.length;
  const state = words(run.state) + (count ? `, ${counted(count, "warning")}` : "");
  const sign = SIGNS[health];
  document.title = `${sign} ${view.run_id}: ${state}`;
  const speed = known(view.steps_per_s) ? `${Number(view.steps_per_s.toPrecision(3))} a second` : "";
  const behind = (step) => (known(step) && run.step > step ? `${number(run.step - step)} behind` : "");
  const problem = trouble || (view.problem && `Not read for ${duration(view.silent_s)}: ${view.problem}`);
  const back = run.way_back;
  const tried = [known(back.total_s) && `${seconds(back.total_s)} at the last try`, lost(back.steps_lost)];
  return [
    h("header", null,
      h("h1", null, view.run_id, " ",
        h(`span.state.is-${health}`, null, h("span", {"aria-hidden": "true"}, `${sign} `), state)),
      h("p", null, run.reason, known(run.history.time) && h("span.quiet.time", null, clock(run.history.time))),
      run.advice && h("p", null, run.advice),
      problem && h("p.warning", null, problem),
      count > 0 && h("ul.warning", null, run.warnings.map((text) => h("li", null, text))),
      view.ended && h("p.warning", null, "The run is over. This is the last view of it."),
      !view.ended && run.stop_requested && h("p.warning", null, `Stop requested: ${run.stop_requested}`)),
    facts([
      ["Step", number(run.step), h("small", null, speed)],
      run.losses && ["Loss", short(run.losses.points.at(-1)[2]),
        h("small", null, known(run.losses.update) && `update ${short(run.losses.update)}`)],
      ["Restorable step", number(view.restorable_step), h("small", null, behind(view.restorable_step))],
      ["Verified step", number(view.verified_step), h("small", null, behind(view.verified_step))],
      ["Training waits", percent(run.waiting_share), h("small", null, "for captures and replays")],
      ["Resume", words(back.level), h("small", null, tried.filter(Boolean).join(", "))],
      ["Standbys", run.standbys],
      ["Ranks", number(run.world_size)],
      ["Mode", run.mode, h("small", null, known(run.epoch) && `epoch ${run.epoch}`)],
      known(run.untrained_share) && ["Batches not trained", percent(run.untrained_share),
        h("small", null, number(run.untrained_batches))],
    ].filter(Boolean)),
    known(back.reason) && h("p.quiet", null, `The last try of the resume was not exact: ${back.reason}`),
    chart(run.history),
    run.losses && lossChart(run.losses),
    replicaTable(run.replicas),
    nodeTable(view),
    incidentList(incidents),
    remarks("Reported", run.findings.map((item) => `${words(item.failure_class)}: ${item.detail}`)),
    remarks("Could not join", run.refused.map((item) => `${item.node_id} on host ${item.host}: ${item.reason}`)),
    remarks("Not covered", view.ended ? [] : run.not_covered.filter((text) => !run.warnings.includes(text))),
    remarks("Unreadable records", run.unreadable.map((item) => `${item.key}: ${item.problem}`)),
    h("footer.quiet", null, view.endpoint),
  ];
}

function remarks(title, texts) {
  if (!texts.length) return null;
  return h("section", null, h("h2", null, title), h("ul", null, texts.map((text) => h("li", null, text))));
}

const note = (text) => known(text) && h("div.quiet", null, text);

// Each row is its class, its name and its other cells.
function table(title, head, rows) {
  const id = title.toLowerCase();
  return h("section", {"aria-labelledby": id}, h("h2", {id}, title),
    h("table", null,
      h("thead", null, h("tr", null, head.map((name) => h("th", {scope: "col"}, name)))),
      h("tbody", null, rows.map(([kind, name, ...cells]) => h(`tr.${kind}`, {id: `${head[0].toLowerCase()}-${name}`},
        h("th", {scope: "row"}, name),
        cells.map((cell, place) => h(cell === "–" ? "td.unknown" : "td", {"data-name": head[place + 1]}, cell)))))));
}

function replicaTable(replicas) {
  const rows = replicas.map((each) => [each.state, each.replica,
    [words(each.state), known(each.heals_from) && ` from replica ${each.heals_from}`, note(each.reason)],
    number(each.step), each.starts, each.nodes.join(", ") || "–"]);
  return rows.length > 0 && table("Replicas", ["Replica", "State", "Step", "Starts", "Nodes"], rows);
}

function nodeTable(view) {
  const canHold = view.status.plan !== null && !view.ended;
  const head = ["Node", "Role", "Ranks", "Host", "Heartbeat", "Step", "Copies of state", "Strikes"];
  if (canHold) head.push("Action");
  return table("Nodes", head, view.status.nodes.map((node) => nodeRow(node, canHold, view.status.state)));
}

function nodeRow(node, canHold, runState) {
  const {node_id: name, heartbeat_age_s: age, state} = node;
  const ranks = node.ranks.length > 1 ? `${node.ranks[0]}–${node.ranks.at(-1)}` : node.ranks.join("");
  const isLate = known(age) && age > FRESH_S;
  const isAway = node.role === "active" && known(node.replica_state) && node.replica_state !== "training";
  const hasCopies = known(state?.safe_step) && runState !== "recovering"; // then a lost holder may still be counted
  const cells = [
    [words(isAway ? node.replica_state : node.role), known(node.slot) && ` slot ${node.slot}`, note(node.reason)],
    ranks || "–",
    node.host,
    known(age) ? [`${node.heartbeat_moved ? "" : "> "}${age.toFixed(0)} s ago `, isLate && tag("late", ".bad")] : "–",
    number(node.step),
    state ? [hasCopies ? `${state.copies} of ${state.copies_wanted}` : "–", note(state.problem)] : "–",
    node.strikes,
  ];
  if (canHold) cells.push(node.role !== "gone" && holdButton(node));
  return [node.role, name, ...cells];
}

function holdButton({node_id: name, taken_out: isOut}) {
  const [kind, text] = isOut ? ["readmit", "Readmit"] : ["drain", "Drain"];
  return h("button", {type: "button", "data-kind": kind, "data-node": name, "aria-label": `${text} ${name}`}, text);
}

// -- the server -------------------------------------------------------------------------------------------------------

const TOKEN = "lmres-token";
const DENIED = "Reading this page needs the token. To enter it later, reload the page.";
const DRAIN = "The node is taken out of use until it is readmitted. A standby takes its slot. "
  + "Without a standby, the node trains on until one joins; in quorum mode it leaves if enough other replicas train.";
const SILENT = "The dashboard does not answer. If it was ended, start it again and open the new address.";
let asked = null; // what the dialog is about

async function request(path, body) {
  const headers = {"X-Lmres-Token": sessionStorage.getItem(TOKEN) || ""};
  const answer = await fetch(path, body ? {method: "POST", headers, body: JSON.stringify(body)} : {headers});
  if (answer.ok) return answer.json();
  throw Object.assign(new Error(await answer.text()), {isDenied: answer.status === 403});
}

// Show the answer to an action for a while.
function say(text) {
  byId("said").textContent = text;
  setTimeout(() => { if (byId("said").textContent === text) byId("said").textContent = ""; }, 20000);
}

function ask(about) {
  asked = about;
  const {kind, node} = about;
  const [title, text, go] = {
    drain: [`Drain ${node}`, DRAIN, "Drain"],
    readmit: [`Readmit ${node}`, "The node may be used again.", "Readmit"],
    read: ["Token needed", "Other hosts can reach this dashboard, so reading it needs the token.", "Read"],
  }[kind];
  byId("ask-title").textContent = title;
  byId("ask-text").textContent = text;
  byId("ask-go").textContent = go;
  byId("ask-reason").hidden = kind === "read";
  byId("ask-token").hidden = kind !== "read" && sessionStorage.getItem(TOKEN) !== null;
  byId("ask-problem").textContent = "";
  if (!byId("ask").open) byId("ask").showModal();
}

async function answered(event) {
  event.preventDefault();
  const form = event.target;
  if (form.token.value) sessionStorage.setItem(TOKEN, form.token.value.trim());
  try {
    const {kind, node} = asked;
    if (kind === "read") await request("status");
    else say((await request("hold", {kind, node_id: node, reason: form.reason.value})).message);
    form.reset();
    byId("ask").close();
  } catch (error) {
    if (error.isDenied) {
      sessionStorage.removeItem(TOKEN);
      byId("ask-token").hidden = false;
      form.token.value = "";
      form.token.focus();
    }
    byId("ask-problem").textContent = error.message;
  }
}

async function follow() {
  let view = null;
  let incidents = [];
  let version = null;
  let lastState = null;
  let hasAsked = false;
  for (;;) {
    let trouble = "";
    try {
      const newest = await request("status");
      if (newest.incidents_version !== version) incidents = await request("incidents");
      version = newest.incidents_version;
      view = newest;
    } catch (error) {
      if (error.isDenied && !hasAsked) ask({kind: "read"});
      hasAsked ||= error.isDenied;
      version = null; // it may come back as a new process
      trouble = error.isDenied ? DENIED : SILENT;
    }
    if (view) show(runParts(view, incidents, trouble));
    else show(h("p.warning", null, trouble));
    const state = view && view.status.state;
    if (lastState && state !== lastState) {
      byId("heard").textContent = `The run is ${words(state)}: ${view.status.reason}`;
    }
    lastState = state;
    await new Promise((resolve) => { setTimeout(resolve, 1000); });
  }
}

function start() {
  const data = JSON.parse(byId("data").textContent);
  if (data) {
    const problems = data.unreadable.map((item) => `${item.key}: ${item.problem}`);
    show(h("header", null, h("h1", null, data.run_id)), incidentList(data.incidents), remarks("Unreadable", problems));
    return;
  }
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token) {
    sessionStorage.setItem(TOKEN, token);
    history.replaceState(null, "", location.pathname); // not in bookmarks and screenshots
  }
  byId("main").addEventListener("click", (event) => {
    const {kind, node} = event.target.dataset;
    if (kind) ask({kind, node});
  });
  byId("ask").querySelector("form").addEventListener("submit", answered);
  byId("ask-cancel").addEventListener("click", () => byId("ask").close());
  follow();
}

start();
