"use strict";
// Renders the page from JSON data, which is either embedded (static report) or polled every second (live dashboard).
// Text from other hosts is untrusted. It is inserted only as text nodes and plain attributes, never as markup.

const PHASES = ["detect", "decide", "stop", "rendezvous", "start", "restore", "first_step"];
const MAX_NODES = 5; // A recovery's timeline shows only the slowest nodes.
const MAX_FILES = 20; // A longer list of edited files is truncated.
const LATE_HEARTBEAT_S = 3; // Older heartbeats are highlighted.
const ACTION_LABELS = {
  restart: "workers restarted",
  replace: "node replaced",
  shrink: "fewer nodes",
  stop: "the run was stopped",
  pending: "no decision yet",
};
const HEALTH_ICONS = {ok: "●", warning: "▲", stopped: "■", failed: "✕"};
const MAX_LEGEND_ITEMS = 6; // A chart's legend lists only the newest entries.
const MARK_LABELS = { // Labels for the step ranges that a numerical fault or a rollback affected.
  repeated: "repeated",
  rolled_back: "rolled back",
  left_out: "skipped",
  reported: "only reported",
  stopped: "ended the run",
};
const GONE_TEXT = "The run is gone: its job has ended or was killed, or the host of its store is lost. "
  + "This page follows the run when its next job starts.";
const JOB_LOST_TEXT = "The time and the step are those of the job's last record, which may be a minute older than its end.";
const SVG_TAGS = ["svg", "polyline"];
const TICK_INTERVALS_S = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200];
const DAY_S = 86400;

const byId = (id) => document.getElementById(id);
const humanize = (name) => String(name).replaceAll("_", " ");
const isSet = (value) => value !== null && value !== undefined && value !== "";
const formatSeconds = (value) => (isSet(value) ? `${value.toFixed(2)} s` : "–");
const formatNumber = (value) => (isSet(value) ? value.toLocaleString("en") : "–");
const formatPercent = (share) => (isSet(share) ? `${(share * 100).toFixed(1)} %` : "–");
const pluralize = (count, noun, plural = `${noun}s`) => `${formatNumber(count)} ${count === 1 ? noun : plural}`;
const formatLostSteps = (steps) => isSet(steps) && `${pluralize(steps, "step")} lost`;
const formatJobLoss = ({steps_lost: steps, least_steps_lost: least}) => formatLostSteps(steps)
  || (isSet(least) ? `at least ${formatLostSteps(least)}` : "lost steps not known");
const formatDay = (time) => new Date(time * 1000).toLocaleDateString("en", {month: "short", day: "numeric"});

const formatFullTime = (time) => new Date(time * 1000).toLocaleString("en-GB", {dateStyle: "medium", timeStyle: "long"});

// Format a Unix time in the browser's time zone, omitting the date if it is the same day as `now`.
function formatTime(time, now, timeStyle = "medium") {
  const isToday = isSet(now) && Math.abs(now - time) < DAY_S && formatDay(time) === formatDay(now);
  const timeOfDay = new Date(time * 1000).toLocaleTimeString("en-GB", {timeStyle});
  return isToday ? timeOfDay : `${formatDay(time)} ${timeOfDay}`;
}

function formatDuration(total) {
  const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const index = units.findIndex(([size]) => total >= size);
  if (index < 0) return "0 s";

  const [majorSize, majorUnit] = units[index];
  const major = `${Math.floor(total / majorSize)} ${majorUnit}`;
  if (index === units.length - 1) return major;

  const [minorSize, minorUnit] = units[index + 1];
  const minorCount = Math.floor((total % majorSize) / minorSize);
  return minorCount ? `${major} ${minorCount} ${minorUnit}` : major;
}

// -- DOM helpers ------------------------------------------------------------------------------------------------------

// Create an element. For example, h("p.note", {id: "x"}, "text") returns <p class="note" id="x">text</p>. Children that
// are null or false are skipped.
function h(selector, attributes, ...children) {
  const [name, ...classes] = selector.split(".");
  const element = SVG_TAGS.includes(name)
    ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  for (const [key, value] of Object.entries(attributes || {})) {
    if (isSet(value)) element.setAttribute(key, value);
  }
  element.append(...children.flat(9).filter((child) => isSet(child) && child !== false));
  return element;
}

// Update a DOM node to match `desired`. Unchanged nodes are reused, which preserves the focus, the text selection and
// expanded sections.
function patchNode(current, desired) {
  if (current.nodeName !== desired.nodeName || current.id !== desired.id) {
    current.replaceWith(desired);
  } else if (current.nodeType === Node.TEXT_NODE) {
    if (current.data !== desired.data) current.data = desired.data;
  } else {
    patchAttributes(current, desired);
    patchChildren(current, desired);
  }
}

function patchAttributes(current, desired) {
  const isCopied = (name) => name !== "open" && name !== "style";
  for (const {name} of [...current.attributes]) {
    if (isCopied(name) && !desired.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const {name, value} of desired.attributes) {
    if (isCopied(name) && current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  if (current.style.cssText !== desired.style.cssText) current.style.cssText = desired.style.cssText;
}

function patchChildren(current, desired) {
  const desiredChildren = [...desired.childNodes];
  const childrenById = new Map([...current.children].filter((child) => child.id).map((child) => [child.id, child]));

  desiredChildren.forEach((child, index) => {
    const atIndex = current.childNodes[index] || null;
    let reusable = null;
    if (child.id) {
      reusable = childrenById.get(child.id);
    } else if (atIndex && !atIndex.id) {
      reusable = atIndex;
    }

    if (reusable) {
      if (reusable !== atIndex) current.insertBefore(reusable, atIndex);
      patchNode(reusable, child);
    } else {
      current.insertBefore(child, atIndex);
    }
  });

  while (current.childNodes.length > desiredChildren.length) current.lastChild.remove();
}

function render(...parts) {
  const focused = document.activeElement;
  const main = byId("main");
  patchNode(main, h("main", {id: "main"}, parts));
  if (focused !== document.activeElement && focused.isConnected) focused.focus();
}

// Set an element's position and size as fractions of its parent. The Content-Security-Policy forbids style attributes,
// so the values are assigned through element.style.
function positioned(element, shares) {
  for (const [side, share] of Object.entries(shares)) element.style[side] = `${share * 100}%`;
  return element;
}

const tag = (text, kind = "") => h(`span.tag${kind}`, null, text);
const definition = ([name, ...value]) => h("div", null, h("dt", null, name), h("dd", null, value));
const definitionList = (pairs) => h("dl.facts", null, pairs.map(definition));

// -- Incidents --------------------------------------------------------------------------------------------------------

// Render the incidents. One without a time of its failure, as before its plan, takes that of the chart of `history`.
function incidentList(incidents, history) {
  const failureTimes = new Map(history?.interruptions.map(({name, time}) => [name, time]));
  const items = [...incidents].reverse().map((incident) => incidentItem(incident, failureTimes));
  const count = incidents.length ? `${incidents.length}, newest first` : "";
  return h("section", {"aria-labelledby": "incidents"},
    h("h2", {id: "incidents"}, "Incidents ", h("small", null, count)),
    incidents.length ? items : h("p.quiet", null, "None so far."));
}

function actionText(incident) {
  if (incident.rehearsal) return "rehearsal";
  if (incident.rollback) return "rollback";
  if (isSet(incident.rejected_version) && incident.action !== "stop") {
    return `update to version ${incident.rejected_version} rolled back`;
  }
  if (incident.update) return `update to version ${incident.code_version}`;
  if (incident.newcomers?.length) return "more nodes";
  return ACTION_LABELS[incident.action] || incident.action;
}

function resultSuffix(incident) {
  if (incident.result === "failed") return ", no step completed before the next incident";
  if (incident.result === "no_progress") return ", failed again before a new step";
  if (isSet(incident.result)) return `, ${incident.result} in ${formatSeconds(incident.total_s)}`;
  return "";
}

function incidentTitle(incident) {
  if (incident.is_job_lost) return [h("strong", null, "job lost"), ": the run continued in a new job"];
  const action = actionText(incident);
  const result = resultSuffix(incident);
  if (incident.failure_class === "none") return [h("strong", null, action), result];
  return [h("strong", null, humanize(incident.failure_class)), `: ${action}${result}`];
}

function incidentName({job, replica, id}) {
  return `${isSet(job) ? `${job}:` : ""}${isSet(replica) ? `${replica}.` : ""}${id}`;
}

function incidentItem(incident, failureTimes) {
  const name = incidentName(incident);
  const time = incident.failure_time ?? failureTimes.get(name) ?? incident.time;
  const beforePlan = isSet(time) && isSet(incident.time) ? incident.time - time : 0;
  const hasRepeats = ["recovered", "restarted"].includes(incident.result) && incident.cost_s > incident.total_s;
  const details = [
    `incident ${name}`,
    isSet(incident.level) && `level ${humanize(incident.level)}`,
    incident.is_job_lost ? formatJobLoss(incident) : formatLostSteps(incident.steps_lost),
    hasRepeats && `cost ${formatSeconds(incident.cost_s)} with the repeated steps`,
    isSet(incident.run_s) && `${formatDuration(incident.run_s - beforePlan)} into the job`,
    isSet(time) && formatFullTime(time),
  ];

  return h("details.incident", {id: `incident-${name}`},
    h("summary", null,
      h("span.title", null, incidentTitle(incident)),
      h("span.cause", null, incident.cause),
      h("span.quiet", null, details.filter(Boolean).join(" · "))),
    incident.is_job_lost ? h("div.body", null, h("p", null, JOB_LOST_TEXT)) : h("div.body", null,
      recoverySection(incident),
      startupSection(incident),
      evidenceSection(incident),
      activitySection(incident),
      rank0Section(incident),
      planSection(incident)));
}

const phaseTime = (node, name) => node.phases[`${name}_s`];
const recoveryTime = (node) => PHASES.reduce((sum, name) => sum + (phaseTime(node, name) || 0), 0);
const startupTime = (node) => Object.values(node.start_parts).reduce((sum, part) => sum + part, 0);

function recoverySection(incident) {
  if (incident.action === "stop" || !incident.phases.length) return null;

  const nodes = [...incident.phases].sort((a, b) => recoveryTime(b) - recoveryTime(a));
  const longest = recoveryTime(nodes[0]) || 1;
  const hidden = nodes.length - MAX_NODES;
  return h("section", null, h("h3", null, "Recovery"),
    isSet(incident.level_reason) && h("p", null, `Not exact: ${incident.level_reason}`),
    incident.result === "recovered" && h("p", null, `Compared: ${incident.verified}`),
    nodes.slice(0, MAX_NODES).map((node) => recoveryTimeline(node, longest)),
    hidden > 0 && h("p.quiet", null, `${pluralize(hidden, "more node was", "more nodes were")} faster.`));
}

function recoveryTimeline(node, longest) {
  const measured = PHASES.filter((name) => isSet(phaseTime(node, name)));
  const segments = measured.map((name) => positioned(h(`span.${name}`), {width: phaseTime(node, name) / longest}));
  const legend = measured.map((name) => h("li", null,
    h(`i.${name}`, {"aria-hidden": "true"}),
    `${humanize(name)} ${formatSeconds(phaseTime(node, name))}`));

  return h("div.recovery", null,
    h("strong", null, node.node_id),
    ` ${formatSeconds(recoveryTime(node))}`,
    h("div.bar", {"aria-hidden": "true"}, segments),
    h("ul.legend", null, legend));
}

function startupSection(incident) {
  const largest = incident.largest_part;
  if (!largest) return null;

  const nodes = incident.phases.filter((node) => node.start_parts).sort((a, b) => startupTime(b) - startupTime(a));
  const advice = `The largest part is ${humanize(largest.part)} (${formatSeconds(largest.time_s)}): ${largest.advice}`;
  return h("section", null, h("h3", null, "From the workers' start to their first step"),
    nodes.slice(0, MAX_NODES).map(startupBreakdown),
    h("p", null, advice));
}

function startupBreakdown(node) {
  const parts = Object.entries(node.start_parts)
    .filter(([, time]) => time >= 0.005)
    .sort(([, timeA], [, timeB]) => timeB - timeA)
    .map(([name, time]) => h("li", null, `${humanize(name)} ${formatSeconds(time)}`));

  return h("div.recovery", null,
    h("strong", null, node.node_id),
    ` ${formatSeconds(startupTime(node))}`,
    h("ul.legend", null, parts));
}

function evidenceSection(incident) {
  const items = incident.evidence.map(evidenceItem);
  return h("section", null, h("h3", null, "Evidence"),
    items.length ? h("ol.evidence", null, items) : h("p.quiet", null, "None."));
}

function evidenceItem(item) {
  const details = [
    isSet(item.at_s) && `+${formatSeconds(item.at_s)}`,
    item.reporter ? `seen by ${item.reporter}` : "from the decision",
    item.weight !== "unknown" && item.weight,
    isSet(item.pid) && `pid ${item.pid}`,
  ];
  return h("li", null,
    item.first && tag("first cause", ".bad"), " ", item.headline,
    h("div.quiet", null, details.filter(Boolean).join(" · ")),
    workerOutput(item));
}

// Render a worker's traceback or last output, collapsed if its failure was a consequence of another one.
function workerOutput(item) {
  const lines = item.exception ? item.exception.last_lines : item.output;
  if (!lines.length) return null;
  const isSecondary = item.weight === "secondary" && !item.first;
  return h("details", isSecondary ? null : {open: "open"},
    h("summary", null, item.exception ? "Traceback" : "Last lines"), codeBlock(lines, item.headline));
}

function rank0Section(incident) {
  if (!incident.rank0_output.length) return null;
  return h("section", null, h("h3", null, "Last lines of rank 0"), codeBlock(incident.rank0_output, "rank 0"));
}

const codeBlock = (lines, name) => h("pre", {tabindex: "0", "aria-label": `Lines: ${name}`}, lines.join("\n"));

// Render what each worker was doing. Blamed workers come first, with their stacks expanded.
function activitySection(incident) {
  if (!incident.workers.length) return null;

  const blamedRanks = new Set(incident.evidence.filter((item) => item.first).map((item) => item.rank));
  const workers = [...incident.workers].sort((a, b) => a.rank - b.rank);
  const blamed = workers.filter((worker) => blamedRanks.has(worker.rank));
  const others = workers.filter((worker) => !blamedRanks.has(worker.rank));
  return h("section", null, h("h3", null, "What the workers were doing"),
    blamed.map((worker) => workerItem(worker, {isBlamed: true})),
    others.map((worker) => workerItem(worker, {isBlamed: false})));
}

function workerItem(worker, {isBlamed}) {
  const name = `rank ${worker.rank} on ${worker.node_id}`;
  const details = [
    worker.phase ? `${humanize(worker.phase)} for ${formatSeconds(worker.phase_s)}` : "phase unknown",
    isSet(worker.step) && `step ${worker.step}`,
    worker.last && `last collective ${worker.last}`,
    worker.state && `process state ${worker.state}`,
  ].filter(Boolean).join(", ");
  const title = [h("strong", null, name), ": ", details, " ", isBlamed && tag("blamed", ".bad")];

  if (!worker.stack.length) return h("p", null, title);
  return h("details.worker", isBlamed ? {open: "open"} : null,
    h("summary", null, title), codeBlock(worker.stack, name));
}

function codeAfterPlan({code_version: version, recovery_step: step, replica, action}) {
  const restartsRun = step > 0 && !isSet(replica) && action !== "stop";
  return restartsRun ? `version ${version} from step ${formatNumber(step + 1)}` : `version ${version}`;
}

function planSection(incident) {
  const moved = incident.moves.filter((move) => isSet(move.before) && move.before !== move.after);
  const unlessRepeated = (reason) => (incident.reason.includes(reason) ? "see the decision" : reason);
  const exclusion = incident.failure_class === "drain" ? "Drained" : "Quarantined";
  const rows = [
    ["Decision", incident.decision || incident.reason],
    isSet(incident.code_version) && ["Code", codeAfterPlan(incident)],
    incident.changed.length > 0 && ["Changed files", incident.changed.join(", ")],
    ...moved.map((move) => [`Slot ${move.slot}`, `${move.before} → ${move.after || "empty"}`]),
    isSet(incident.healed_from) && ["Healed from", `replica ${incident.healed_from}`],
    ...incident.quarantined.map((item) => [`${exclusion} ${item.node_id}`, unlessRepeated(item.reason)]),
    ...Object.entries(incident.dismissed).map(([node, reason]) => [`Dismissed ${node}`, unlessRepeated(reason)]),
    incident.charged.length > 0 && ["Restart counted against", incident.charged.join(", ")],
    isSet(incident.exit_code) && ["Exit code of the agents", incident.exit_code],
    isSet(incident.plan_id) && ["Plan", incident.plan_id],
  ];
  return h("section", null, h("h3", null, "Plan"), definitionList(rows.filter(Boolean)));
}

// -- Charts -----------------------------------------------------------------------------------------------------------

// Round `target` up to 1, 2 or 5 times a power of ten, for use as a tick interval.
function niceInterval(target, minimum = 1) {
  const power = 10 ** Math.floor(Math.log10(Math.max(target, minimum)));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= target);
}

function multiples(size, low, high) {
  const first = Math.ceil(low / size);
  const last = Math.floor(high / size);
  return Array.from({length: last - first + 1}, (_, index) => (first + index) * size);
}

// Return [time, label] ticks at round local times, spaced so that the labels do not overlap.
function timeTicks(start, end, pixels) {
  const secondsPerPixel = (end - start) / pixels;
  const labelPixels = formatDay(start) === formatDay(end) ? 75 : 100;
  let interval = TICK_INTERVALS_S.find((candidate) => candidate >= labelPixels * secondsPerPixel);
  if (!interval) interval = niceInterval((55 * secondsPerPixel) / DAY_S) * DAY_S;

  const label = (time) => {
    if (interval < DAY_S) return formatTime(time, end, interval < 60 ? "medium" : "short");
    return formatDay(time + DAY_S / 2);
  };
  const zoneOffset = new Date(end * 1000).getTimezoneOffset() * 60;
  return multiples(interval, start - zoneOffset, end - zoneOffset)
    .map((localTime) => localTime + zoneOffset)
    .map((time) => [time, label(time)]);
}

// Draw a line through [x, y] points, given as fractions of the plot's width and height.
function svgLine(points) {
  const texts = points.map(([x, y]) => `${(x * 1000).toFixed(1)},${(1000 - y * 1000).toFixed(1)}`);
  return h("svg", {viewBox: "0 0 1000 1000", preserveAspectRatio: "none"}, h("polyline", {points: texts.join(" ")}));
}

const plotWidth = () => Math.max(200, byId("main").clientWidth - 120);
const gridLine = (label, bottom) => positioned(h("div.level", null, h("span", null, label)), {bottom});
const axisTick = (label, left) => positioned(h("span.tick", null, label), {left});

function stepChart({points, interruptions, removed}) {
  if (!points.length) return null;
  const steps = points.map(([, step]) => step);
  const minStep = Math.min(...steps);
  const maxStep = Math.max(...steps);
  const [start, firstStep] = points[0];
  const [end, lastStep] = points.at(-1);
  if (minStep === maxStep || start === end) return null;

  const interval = niceInterval((maxStep - minStep) / 4);
  const low = Math.floor(minStep / interval) * interval;
  const high = maxStep + (maxStep - minStep) / 20;
  const x = (time) => Math.max(0, (time - start) / (end - start));
  const y = (step) => (step - low) / (high - low);
  const pixels = plotWidth();

  const ticks = timeTicks(start, end, pixels).filter(([time]) => (1 - x(time)) * pixels > 20);
  const plot = h("div.plot", null,
    multiples(interval, low, high).map((step) => gridLine(formatNumber(step), y(step))),
    ticks.map(([time, label]) => axisTick(label, x(time))),
    incidentBands(interruptions, x, pixels),
    svgLine(points.map(([time, step]) => [x(time), y(step)])));

  const widestLabel = formatNumber(Math.floor(high));
  const summary = `From step ${firstStep} at ${formatTime(start, end)} to step ${lastStep} at ${formatTime(end, end)}`;
  return h("section", {"aria-labelledby": "steps"}, h("h2", {id: "steps"}, "Steps over time"),
    h("div.chart", null,
      h("div.frame", {role: "img", "aria-label": summary}, h("span.widest", null, widestLabel), plot),
      incidentCosts(interruptions, removed, end)));
}

const incidentTone = (incident) => (incident.kind === "update" ? ".planned" : ".bad");

function incidentBands(interruptions, x, pixels) {
  let lastLabelX = Infinity; // An incident's label is omitted if it would overlap the label of a newer incident.
  return [...interruptions].reverse().map((incident) => {
    const left = x(incident.time);
    const right = Math.min(1, x(incident.time + incident.total_s));
    const labelPixels = 14 + 8 * incident.name.length;
    const hasRoom = (lastLabelX - left) * pixels > labelPixels;
    if (hasRoom) lastLabelX = left;

    const title = `${humanize(incident.kind)}: ${incident.cost}`;
    const band = h(`div.band${incidentTone(incident)}`, {title}, hasRoom && tag(incident.name, incidentTone(incident)));
    return positioned(band, {left, width: right - left});
  });
}

function incidentCosts(interruptions, removed, now) {
  const newest = interruptions.slice(-MAX_LEGEND_ITEMS);
  if (!newest.length) return null;

  const omitted = interruptions.length - newest.length + removed;
  let omittedText = `${omitted} earlier`;
  if (removed) omittedText += `, ${removed} of them not marked`;

  const items = newest.map((incident) => h("li", null,
    tag(incident.name, incidentTone(incident)),
    h("span", null,
      `${formatTime(incident.time, now)} `,
      h("strong", null, humanize(incident.kind)),
      ": ",
      h("span.cost", null, incident.cost))));
  return h("ul.costs", null, omitted > 0 && h("li.quiet", null, omittedText), items);
}

function formatFloat(value) {
  if (!isSet(value)) return "not finite";
  const rounded = Number(value.toPrecision(4));
  return rounded !== 0 && Math.abs(rounded) < 1e-4 ? rounded.toExponential() : String(rounded); // so that it fits a tile
}
const lossOf = ([, , loss]) => loss;
const hasFiniteLoss = (point) => isSet(lossOf(point));
const describePoint = ([, step, loss]) => `${formatFloat(loss)} at step ${formatNumber(step)}`;
const legendItem = (kind, label) => h("li", null, h(`i.${kind}`, {"aria-hidden": "true"}), h("span", null, label));

function markLabel({first, last, action}) {
  const steps = first === last
    ? `step ${formatNumber(first)}`
    : `steps ${formatNumber(first)} to ${formatNumber(last)}`;
  return [h("strong", null, MARK_LABELS[action]), `: ${steps}`];
}

function lossChart({points, abandoned, marks, steps: [start, end], scale: [minLoss, maxLoss]}) {
  if (start === end) return null;

  const span = Math.max(maxLoss - minLoss, Math.abs(maxLoss) / 100) || 1;
  const interval = niceInterval(span / 4, 1e-300);
  const low = Math.floor(minLoss / interval) * interval;
  const high = minLoss + span * 1.05;
  const x = (step) => Math.max(0, (step - start) / (end - start));
  const y = (loss) => (isSet(loss) ? Math.max(0, Math.min(1, (loss - low) / (high - low))) : 1);
  const pixels = plotWidth();

  const dot = (kind, [, step, loss]) => {
    const gapClass = isSet(loss) ? "" : ".gap";
    const title = `step ${formatNumber(step)}: ${formatFloat(loss)}`;
    return positioned(h(`i.dot${kind}${gapClass}`, {title}), {left: x(step), bottom: y(loss)});
  };
  const band = (mark) => {
    const title = h("p", null, markLabel(mark)).textContent;
    const left = x(mark.first);
    return positioned(h(`div.mark.${mark.action}`, {title}), {left, width: x(mark.last) - left});
  };

  const gridLosses = multiples(interval, low, high);
  const tickInterval = niceInterval(((end - start) * 80) / pixels);
  const tickSteps = multiples(tickInterval, start, end).filter((step) => (1 - x(step)) * pixels > 20);
  const clipped = points.filter((point) => y(lossOf(point)) === 1);
  const plot = h("div.plot", null,
    gridLosses.map((loss) => gridLine(formatFloat(loss), y(loss))),
    tickSteps.map((step) => axisTick(formatNumber(step), x(step))),
    marks.map(band),
    svgLine(points.filter(hasFiniteLoss).map(([, step, loss]) => [x(step), y(loss)])),
    clipped.map((point) => dot("", point)),
    abandoned.map((point) => dot(".abandoned", point)));

  const hasGaps = ![...points, ...abandoned].every(hasFiniteLoss);
  const legend = h("ul.costs", null,
    marks.length > MAX_LEGEND_ITEMS && h("li.quiet", null, `${marks.length - MAX_LEGEND_ITEMS} earlier`),
    marks.slice(-MAX_LEGEND_ITEMS).map((mark) => legendItem(`mark.${mark.action}`, markLabel(mark))),
    abandoned.length > 0 && legendItem("dot.abandoned", "discarded by a recovery or rollback"),
    hasGaps && legendItem("dot.gap", "no finite loss"),
    clipped.some(hasFiniteLoss) && legendItem("dot", "above the scale"));

  const [widestLabel] = gridLosses.map(formatFloat).sort((a, b) => b.length - a.length);
  const summary = `From ${describePoint(points[0])} to ${describePoint(points.at(-1))}`;
  return h("section", {"aria-labelledby": "loss"}, h("h2", {id: "loss"}, "Loss over the steps"),
    h("div.chart", null,
      h("div.frame", {role: "img", "aria-label": summary}, h("span.widest", null, widestLabel), plot),
      legend));
}

// -- Run status -------------------------------------------------------------------------------------------------------

const hasEnded = (view) => ["succeeded", "stopped", "failed"].includes(view.state);
const shownState = (view, fetchError) => (fetchError && !view.ended ? "no_answer" : view.state);
const isOutdated = (view, fetchError) => shownState(view, fetchError) !== view.status.state;

// Render the run's state and warnings, and update the title of the browser tab.
function runHeader(view, fetchError) {
  const run = view.status;
  const isStale = isOutdated(view, fetchError);
  const health = isStale ? "warning" : view.health;
  const warningCount = isStale ? 0 : run.warnings.length;
  let state = humanize(shownState(view, fetchError));
  if (warningCount) state += `, ${pluralize(warningCount, "warning")}`;
  const icon = HEALTH_ICONS[health];
  document.title = `${icon} ${view.run_id}: ${state}`;

  let problem = fetchError;
  if (!problem && view.problem) problem = `No update for ${formatDuration(view.silent_s)}: ${view.problem}`;

  return h("header", null,
    h("h1", null, view.run_id, " ",
      h(`span.state.is-${health}`, null, h("span", {"aria-hidden": "true"}, `${icon} `), state)),
    h("p", null, isStale ? "The figures below are not current. They are from" : run.reason,
      isSet(run.history.time) && h("span.quiet.time", null, formatTime(run.history.time))),
    !isStale && run.advice && h("p", null, run.advice),
    run.clock_note && h("p.quiet", null, run.clock_note),
    problem && h("p.warning", null, problem),
    warningCount > 0 && h("ul.warning", null, run.warnings.map((text) => h("li", null, text))),
    hasEnded(view) && h("p.warning", null, "The run is over. This is its last known status."),
    view.state === "gone" && h("p.warning", null, GONE_TEXT));
}

function riskTile(title, {steps, work_s: work, outcome}) {
  if (!steps) return [title, isSet(steps) ? "no step" : "unknown", h("small", null, outcome)];
  const duration = work > 0 ? `, ${work < 60 ? `${work.toFixed(1)} s` : formatDuration(work)}` : "";
  return [title, `≈ ${formatNumber(steps)}`, h("small", null, `step${steps > 1 ? "s" : ""}${duration}; ${outcome}`)];
}

function runSummary(view, isLive) {
  const run = view.status;
  const speed = isLive && isSet(view.steps_per_s) ? `${Number(view.steps_per_s.toPrecision(3))} a second` : "";
  const behind = (step) => (isSet(step) && run.step > step ? `${formatNumber(run.step - step)} behind` : "");
  const resume = run.way_back;
  const resumeCost = [
    isSet(resume.total_s) && `${formatSeconds(resume.total_s)} at the last attempt`,
    isSet(resume.total_s) && formatJobLoss(resume),
  ];

  const startupCost = isSet(run.startup_cost_s) && `${formatSeconds(run.startup_cost_s)} once at the start`;
  const costNotes = [isSet(run.cost_share) ? "of the training time" : "not known yet", startupCost];

  const rows = [
    ["Step", formatNumber(run.step), h("small", null, speed)],
    run.losses && ["Loss", formatFloat(lossOf(run.losses.points.at(-1))),
      h("small", null, run.losses.update > 0 && `update size ${formatFloat(run.losses.update)}`)],
    isLive && run.risks && riskTile("A failure loses", run.risks.failure),
    isLive && run.risks && riskTile("A lost job loses", run.risks.lost_job),
    ["Restorable step", formatNumber(view.restorable_step), h("small", null, behind(view.restorable_step))],
    ["Step in files", formatNumber(run.durable_step), h("small", null, behind(run.durable_step))],
    ["Agreed step", formatNumber(view.verified_step), h("small", null, behind(view.verified_step))],
    ["Cost", formatPercent(run.cost_share), h("small", null, costNotes.filter(Boolean).join("; "))],
    ["Resume", humanize(resume.level), h("small", null, resumeCost.filter(Boolean).join(", "))],
    run.code?.is_pinned && ["Code", `version ${run.code.version}`, h("small", null, codeNote(run.code))],
    ["Standbys", run.standbys],
    ["Ranks", formatNumber(run.world_size)],
    ["Mode", run.mode, h("small", null, isSet(run.epoch) && `epoch ${run.epoch}`)],
    isSet(run.untrained_share) && ["Batches not trained", formatPercent(run.untrained_share),
      h("small", null, formatNumber(run.untrained_batches))],
  ];
  return definitionList(rows.filter(Boolean));
}

function runSections(view, incidents, fetchError) {
  const run = view.status;
  const isLive = !view.ended && !isOutdated(view, fetchError);
  return [
    runHeader(view, fetchError),
    runSummary(view, isLive),
    isSet(run.way_back.reason) && h("p.quiet", null, `The last resume was not exact: ${run.way_back.reason}`),
    stepChart(run.history),
    run.losses && lossChart(run.losses),
    replicaTable(run.replicas),
    nodeTable(view, isLive),
    run.code && versionTable(run.code),
    run.code?.pinned && differingFiles(run.code.pinned),
    incidentList(incidents, run.history),
    listSection("Reported", run.findings.map((item) => `${humanize(item.failure_class)}: ${item.detail}`)),
    listSection("Could not join", run.refused.map((item) => `${item.node_id} on host ${item.host}: ${item.reason}`)),
    listSection("Not covered", view.ended ? [] : run.not_covered.filter((text) => !run.warnings.includes(text))),
    listSection("Unreadable records", run.unreadable.map((item) => `${item.key}: ${item.problem}`)),
    h("footer.quiet", null, view.endpoint),
  ];
}

function listSection(title, texts) {
  if (!texts.length) return null;
  return h("section", null, h("h2", null, title), h("ul", null, texts.map((text) => h("li", null, text))));
}

const note = (text) => isSet(text) && h("div.quiet", null, text);

// Render a table with a heading. Each row is [CSS class, row name, ...remaining cells].
function table(title, columns, rows) {
  const id = title.toLowerCase();
  const [nameColumn, ...dataColumns] = columns;
  const dataCell = (cell, index) => h(cell === "–" ? "td.unknown" : "td", {"data-name": dataColumns[index]}, cell);
  const bodyRow = ([kind, name, ...cells]) => h(`tr.${kind}`, {id: `${nameColumn.toLowerCase()}-${name}`},
    h("th", {scope: "row"}, name),
    cells.map(dataCell));

  return h("section", {"aria-labelledby": id}, h("h2", {id}, title),
    h("table", null,
      h("thead", null, h("tr", null, columns.map((name) => h("th", {scope: "col"}, name)))),
      h("tbody", null, rows.map(bodyRow))));
}

function codeNote({trial_until_step: trialEnd, pinned}) {
  if (isSet(trialEnd)) return `on trial until step ${formatNumber(trialEnd)}`;
  return pinned?.num_differing > 0 && `${pluralize(pinned.num_differing, "file differs", "files differ")} on disk`;
}

function versionState(version, code) {
  if (version.rolled_back) return "rolled back";
  if (version.number !== code.version) return "replaced";
  return isSet(code.trial_until_step) ? "on trial" : "current";
}

function versionTable(code) {
  const rows = code.versions.map((version) => [
    version.rolled_back ? "gone" : "version",
    version.number,
    versionState(version, code),
    version.steps.map((range) => range.map(formatNumber).join(" to ")).join(", ") || "–",
    version.changed.join(", ") || "–",
  ]);
  return rows.length > 1 && table("Code", ["Version", "State", "Steps", "Changed files"], rows);
}

function differingFiles({differing, num_differing: total, host}) {
  const paths = differing.slice(0, MAX_FILES);
  if (total > paths.length) paths.push(`and ${formatNumber(total - paths.length)} more`);
  const title = ["Files that differ on disk ", h("small", null, `on ${host}; lmres update applies them`)];
  return listSection(title, paths);
}

function replicaTable(replicas) {
  const rows = replicas.map((replica) => [
    replica.state,
    replica.replica,
    [humanize(replica.state), isSet(replica.heals_from) && ` from replica ${replica.heals_from}`, note(replica.reason)],
    formatNumber(replica.step),
    replica.starts,
    replica.nodes.join(", ") || "–",
  ]);
  return rows.length > 0 && table("Replicas", ["Replica", "State", "Step", "Starts", "Nodes"], rows);
}

function nodeTable(view, isLive) {
  const hasActions = view.status.plan !== null && isLive;
  const headings = ["Node", "Role", "Ranks", "Host", "Heartbeat", "Step", "Copies of state", "Strikes"];
  if (hasActions) headings.push("Action");
  const nodes = view.status.nodes.map((node) => (isLive ? node : {...node, heartbeat_age_s: null}));
  return table("Nodes", headings, nodes.map((node) => nodeRow(node, hasActions, view.status.state)));
}

function roleCell(node) {
  const isIdle = node.role === "active" && isSet(node.replica_state) && node.replica_state !== "training";
  const role = isIdle ? node.replica_state : node.role;
  return [humanize(role), isSet(node.slot) && ` slot ${node.slot}`, note(node.reason)];
}

function heartbeatCell(node) {
  const age = node.heartbeat_age_s;
  if (!isSet(age)) return "–";
  const prefix = node.heartbeat_moved ? "" : "> ";
  return [`${prefix}${age.toFixed(0)} s ago `, age > LATE_HEARTBEAT_S && tag("late", ".bad")];
}

function copiesCell({role, state: vault}, runState) {
  if (!vault) return "–";
  // A standby has no state of its own. During a recovery, the count may still include the copy on a lost node.
  const hasCopies = role === "active" && isSet(vault.safe_step) && runState !== "recovering";
  const copies = hasCopies ? `${vault.copies} of ${vault.copies_wanted}` : "–";
  return [copies, note(vault.problem)];
}

function nodeRow(node, hasActions, runState) {
  const ranks = node.ranks.length > 1 ? `${node.ranks[0]}–${node.ranks.at(-1)}` : node.ranks.join("");
  const cells = [
    roleCell(node),
    ranks || "–",
    node.host,
    heartbeatCell(node),
    formatNumber(node.step),
    copiesCell(node, runState),
    node.strikes,
  ];
  if (hasActions) cells.push(node.role !== "gone" && actionButton(node));
  return [node.role, node.node_id, ...cells];
}

function actionButton({node_id: name, taken_out: isExcluded}) {
  const kind = isExcluded ? "readmit" : "drain";
  const text = isExcluded ? "Readmit" : "Drain";
  return h("button", {type: "button", "data-kind": kind, "data-node": name, "aria-label": `${text} ${name}`}, text);
}

// -- Server requests --------------------------------------------------------------------------------------------------

const TOKEN_KEY = "lmres-token";
const DENIED_TEXT = "This page requires the token that lmres dashboard printed. To enter it later, reload the page.";
const DRAIN_TEXT = "The node is taken out of use until it is readmitted. A standby takes its slot. "
  + "Without a standby, the node keeps training until one joins; "
  + "in quorum mode it leaves if enough other replicas are training.";
const UNREACHABLE_TEXT = "The dashboard server is not responding. "
  + "If it was stopped, run lmres dashboard again and open the new address.";
const POLL_TIMEOUT_MS = 4000; // The server answers these requests from memory.
const ACTION_TIMEOUT_MS = 60000;
let dialogAction = null; // The action that the dialog asks the user to confirm.

async function request(path, body) {
  const options = {
    // A mistyped token may have characters that no header can hold.
    headers: {"X-Lmres-Token": (sessionStorage.getItem(TOKEN_KEY) || "").replace(/[^\w-]/g, "?")},
    signal: AbortSignal.timeout(body ? ACTION_TIMEOUT_MS : POLL_TIMEOUT_MS),
  };
  if (body) {
    options.method = "POST";
    options.body = JSON.stringify(body);
  }

  const response = await fetch(path, options);
  if (response.ok) return response.json();

  const error = new Error(await response.text());
  error.isDenied = response.status === 403;
  throw error;
}

// Show the result of an action for 20 seconds.
function showToast(text) {
  const toast = byId("toast");
  toast.textContent = text;
  setTimeout(() => {
    if (toast.textContent === text) toast.textContent = "";
  }, 20000);
}

// Accept the token alone, or the whole URL that contains it.
const tokenIn = (text) => text.trim().split("#token=").at(-1);

function openDialog(action) {
  dialogAction = action;
  byId("ask").querySelector("form").reset(); // A cancelled dialog must leave nothing for the next one.
  const {kind, node} = action;
  const textsByKind = {
    drain: [`Drain ${node}`, DRAIN_TEXT, "Drain"],
    readmit: [`Readmit ${node}`, "The node may be used again.", "Readmit"],
    read: ["Token required", "Viewing this dashboard requires its token.", "View"],
  };
  const [title, text, submitLabel] = textsByKind[kind];

  byId("ask-title").textContent = title;
  byId("ask-text").textContent = text;
  byId("ask-go").textContent = submitLabel;
  byId("ask-reason").hidden = kind === "read";
  byId("ask-token").hidden = kind !== "read" && sessionStorage.getItem(TOKEN_KEY) !== null;
  byId("ask-problem").textContent = "";
  if (!byId("ask").open) byId("ask").showModal();
}

async function onDialogSubmit(event) {
  event.preventDefault();
  const form = event.target;
  const submit = byId("ask-go");
  if (submit.disabled) return;
  submit.disabled = true; // A double click must send only one request.
  if (form.token.value) sessionStorage.setItem(TOKEN_KEY, tokenIn(form.token.value));

  try {
    const {kind, node} = dialogAction;
    if (kind === "read") {
      await request("status");
    } else {
      const result = await request("hold", {kind, node_id: node, reason: form.reason.value});
      showToast(result.message);
    }
    byId("ask").close();
  } catch (error) {
    if (error.isDenied) {
      sessionStorage.removeItem(TOKEN_KEY);
      byId("ask-token").hidden = false;
      form.token.value = "";
      form.token.focus();
    }
    byId("ask-problem").textContent = error.message;
  } finally {
    submit.disabled = false;
  }
}

async function pollServer() {
  let view = null;
  let incidents = [];
  let version = null;
  let lastState = null;
  let hasAsked = false;
  for (;;) {
    let fetchError = "";
    try {
      const newest = await request("status");
      if (newest.incidents_version !== version) incidents = await request("incidents");
      version = newest.incidents_version;
      view = newest;
      hasAsked = false;
      if (byId("ask").open && dialogAction.kind === "read") byId("ask").close();
    } catch (error) {
      if (error.isDenied && !hasAsked) {
        openDialog({kind: "read"});
        hasAsked = true;
      }
      version = null; // Refetch the incidents next time, because a restarted server resets its version counter.
      fetchError = error.isDenied ? DENIED_TEXT : UNREACHABLE_TEXT;
    }

    if (view) render(runSections(view, incidents, fetchError));
    else render(h("p.warning", null, fetchError));

    const state = view && shownState(view, fetchError);
    if (lastState && state !== lastState) {
      const reason = fetchError || view.problem || view.status.reason;
      byId("announcement").textContent = `The state of the run is now "${humanize(state)}": ${reason}`;
    }
    lastState = state;
    await new Promise((resolve) => { setTimeout(resolve, 1000); });
  }
}

function takeTokenFromUrl() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token) {
    sessionStorage.setItem(TOKEN_KEY, token);
    history.replaceState(null, "", location.pathname); // Keep the token out of bookmarks and screenshots.
  }
}

function start() {
  const data = JSON.parse(byId("data").textContent);
  if (data) {
    const problems = data.unreadable.map((item) => `${item.key}: ${item.problem}`);
    render(
      h("header", null, h("h1", null, data.run_id)),
      incidentList(data.incidents),
      listSection("Unreadable", problems));
    return;
  }

  takeTokenFromUrl();
  window.addEventListener("hashchange", takeTokenFromUrl); // The URL of a restarted server does not reload the page.
  byId("main").addEventListener("click", (event) => {
    const {kind, node} = event.target.dataset;
    if (kind) openDialog({kind, node});
  });
  byId("ask").querySelector("form").addEventListener("submit", onDialogSubmit);
  byId("ask-cancel").addEventListener("click", () => byId("ask").close());
  pollServer();
}

start();
