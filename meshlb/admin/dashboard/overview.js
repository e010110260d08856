// What an operator reads first: the health banner, the findings, key figures, members and events.
// A finding is a problem that the cluster has detected, as in `meshlb status`.

const FINDINGS_IN_BANNER = 2;
const FINDINGS_SHOWN = 4;
const NODES_SHOWN = 5;
const EVENTS_SHOWN = 14;
// A finding of these kinds, or about one backend, moves the pools above the charts.
const BACKEND_KINDS = ["backends_down", "not_served", "locked_out", "panic"];

// Shows `text` in the banner at the top, with the CSS classes `tone`; an empty text hides it.
// `links` lead to the dashboards of other members.
function showBanner(tone, text, when = "", links = []) {
  byId("verdict").hidden = !text;
  byId("verdict").className = tone;
  update(byId("verdict-text"), text);
  update(byId("verdict-since"), when);
  update(byId("verdict-links"), links.length && spaced("Open another member:", ...links));
}

// Returns the manual's advice for a kind of finding.
function runbook(kind) {
  // Every second part is between backticks, and so is code.
  const paragraph = (text) => element("p", {}, ...text.split("`").map((part, index) => index % 2 ? code(part) : part));
  return element("details", {}, element("summary", {}, "What to do"),
    ...(RUNBOOKS[kind] ?? []).map(paragraph),
    small("The manual has this with links: see ", code(kind), " in troubleshooting.md."));
}

// A group has no mute of its own, so its button mutes each of its findings. There is no button if
// some ids are unknown, as in "And 12 more".
function muteButton(finding) {
  const { id, kind, text, muted_until, findings: covered = [finding] } = finding;
  const verb = (muted_until ? "Unmute" : "Mute") + (covered.length > 1 ? " all" : "");
  return maySteer && covered.every(({ stands_for }) => stands_for === 1) && element("button", {
    type: "button", class: "order", id: `mute/${id}`, "aria-label": `${verb}: ${text}`,
    "data-finding": covered.map(({ id }) => id).join(" "), "data-kind": kind, "data-text": text, "data-muted": muted_until,
  }, verb);
}

async function confirmMute(button) {
  const { finding, kind, text, muted } = button.dataset;
  const ids = finding.split(" ");
  const { mutes = [] } = muted ? await ask("/v1/mutes").catch(() => ({})) : {};
  // If the findings are muted through their whole kind, that mute is the one to end.
  const isKindMuted = kind in RUNBOOKS && mutes.some((mute) => mute.target === kind);
  const targets = isKindMuted ? [kind] : ids;
  const quoted = ids.length > 1 ? `the ${ids.length} findings of “${text}”` : `“${text}”`;
  const subject = isKindMuted ? `all findings of the kind ${kind}` : quoted;
  const paths = targets.map((target) => `/v1/mutes/${encodeURIComponent(target)}`);
  const send = (method, body) => () =>
    sendChange(targets.length > 1 ? text : targets[0], method, paths, body);
  if (muted) confirmChange(button, `Let ${subject} raise alarms again?`, send("DELETE"));
  else confirmChange(button, `Mute ${subject} for an hour, on all nodes?`, send("PUT", { for_s: 3600 }));
}

// `stands_for` is above 1 in an item that sums up further findings of its kind, and in a group of
// findings with one cause. Only a group has `findings`, which share its runbook.
function findingItem(finding, cluster, { isInGroup = false } = {}) {
  const { severity, text, detail, causes, nodes, muted_until, findings: covered } = finding;
  const more = nodes.length > NODES_SHOWN ? ` and ${nodes.length - NODES_SHOWN} more` : "";
  const notes = [
    muted_until && `muted until ${moment(muted_until)}`,
    cluster && nodes.length && `seen at ${nodes.slice(0, NODES_SHOWN).join(", ")}${more}`,
    !covered && (finding.stands_for > 1 ? "see meshlb status --all" : finding.id),
  ];
  return element("li", {},
    element("div", {}, toned(muted_until ? "muted" : severity, text), ` ${detail}`,
      ...causes.map((cause) => element("span", { class: "cause" }, `Cause: ${cause}`)),
      element("div", { class: "notes" },
        small(notes.filter(Boolean).join(" · ")),
        !isInGroup && runbook(finding.kind),
        covered && element("details", { class: "covered" },
          element("summary", {}, counted(finding.stands_for, "finding")),
          element("ul", {}, ...covered.map((each) => findingItem(each, cluster, { isInGroup: true })))))),
    small(since(finding.since)),
    muteButton(finding));
}

// An idle mute covers no finding now, but would hide one that returns.
function idleMuteItem({ target, until, text }) {
  const finding = { id: target, kind: target, text: text || target, muted_until: until, stands_for: 1 };
  return element("li", {},
    element("div", {}, toned("muted", `Still muted: ${finding.text}`), " This hides nothing now, but would hide the finding if it came back.",
      element("div", { class: "notes" }, small(`muted until ${moment(until)} · ${target}`))),
    small(),
    muteButton(finding));
}

// The node decides what is wrong in the cluster, and sends the most severe finding first.
// A node of 0.10.0, which may answer a page that is already open, sends no `idle_mutes`.
function showFindings({ node, cluster, findings, muted, idle_mutes = [], unreported }) {
  const countOf = (items) => sum(items.map((finding) => finding.stands_for));
  const count = countOf(findings);
  document.title = `${count ? `(${count}) ` : ""}${node} · meshlb`;
  const all = [...findings, ...muted];
  document.body.classList.toggle("backends-fail", all.some(({ kind, about }) => BACKEND_KINDS.includes(kind) || about.backend));
  const items = [...all.map((finding) => findingItem(finding, cluster)), ...idle_mutes.map(idleMuteItem)];
  const shown = unfolded.has("findings") ? items : items.slice(0, FINDINGS_SHOWN);
  byId("findings").hidden = items.length === 0;
  update(byId("trouble"),
    ...shown,
    shown.length < items.length && element("li", {}, unfoldButton("findings", "Show more findings")));

  if (findings.length === 0) {
    const note = [
      idle_mutes.length && `${counted(idle_mutes.length, "mute")} still in force`,
      unreported.length && `no report from ${counted(unreported.length, "node")}`,
    ].filter(Boolean).join(" · ");
    if (muted.length) showBanner("muted", `All findings are muted (${number(countOf(muted))})`, note);
    else showBanner("good", "All is well", note);
    return;
  }

  const texts = findings.slice(0, FINDINGS_IN_BANNER).map(({ text }) => text);
  const unnamed = countOf(findings.slice(FINDINGS_IN_BANNER));
  if (unnamed) texts.push(`and ${number(unnamed)} more`);
  // The banner says since when the oldest of the most severe findings has lasted.
  const { severity } = findings[0];
  const startTimes = findings.filter((finding) => finding.severity === severity).map((finding) => finding.since);
  showBanner(severity, texts.join(" · "), since(startTimes.sort()[0]));
}

function showFigures(status, { traffic: points, nodes }) {
  update(byId("summary"), status.cluster
    ? `Node ${status.node} of cluster ${status.cluster}, meshlb ${status.version}`
    : `Node ${status.node}, standalone, meshlb ${status.version}`);
  const { members, backends, values } = status;
  const outOf = (part, whole) => part === whole ? number(part) : `${number(part)} of ${number(whole)}`;
  const expected = members.alive + members.suspect + members.dead;
  // Each figure is [title, whose figure it is, value, tone]. `values` is the Redis data, if any.
  const figures = [
    ["Members alive", "cluster", outOf(members.alive, expected), members.dead && "error"],
    ["Backends up", "this node", outOf(backends.up, sum(Object.values(backends))), backends.down && "error"],
    ["Requests/s", trafficScope(nodes), points.length ? short(points.at(-1).requests_per_s) : "–"],
    ["Pins", "cluster", number(status.pins) + (status.in_sync ? "" : ", behind"), !status.in_sync && "warning"],
    values && ["Redis keys", "cluster", number(values.keys)],
    values && ["Redis storage", "this node", percent(values.size_bytes / values.room_bytes)],
  ];
  update(byId("figures"), ...figures.filter(Boolean).map(([term, scope, value, tone]) =>
    element("div", {}, element("dt", {}, `${term} `, small(scope)), element("dd", { class: tone }, value))));
}

// Describes a member's stick table: whether the member reports it as in sync, and whether this node
// has found differences to its own. A witness only votes, and has no table.
function stickTableState({ state, synced, sync, witness }) {
  if (state === "dead" || state === "left") return "";
  if (witness) return "witness";
  if (!synced) return "behind";
  return sync?.differing_keys ? `${counted(sync.differing_keys, "key")} differed` : "in sync";
}

// A live member may be drained or unready (its `condition`), or sick: degraded, so that it has
// handed duties such as its floating addresses to others.
function memberState({ state, condition, duties_given_up }) {
  return state === "alive" ? condition || (duties_given_up.length ? "sick" : state) : state;
}

// Links to the member's own dashboard, except on a status page, whose readers are not meant to reach
// the admin ports. Returns false if there is no link.
function memberLink({ name, is_self, admin_url }) {
  return !is_self && !isReadOnly && /^https?:\/\//.test(admin_url) && element("a", { href: admin_url }, name);
}

function memberLoad({ state, witness, requests_per_s, connections, cpu_cores }) {
  if (witness || state === "dead" || state === "left") return null;
  const figure = (term, value, format) =>
    element("div", {}, element("dt", {}, small(term)), element("dd", {}, value == null ? "unknown" : format(value)));
  return element("dl", {},
    figure("Requests/s", requests_per_s, short),
    figure("Connections", connections, number),
    figure("CPU", cpu_cores, (cores) => `${Math.round(100 * cores)} %`));
}

function showMembers(members, status) {
  const details = (member) => [
    member.address, member.zone, member.version !== status.version && member.version, stickTableState(member),
    member.duties_given_up.length && `duties given up: ${member.duties_given_up.join(", ")}`,
  ];
  const troubledFirst = (one, other) => (memberState(one) === "alive") - (memberState(other) === "alive");
  update(byId("members"), ...members.sort(troubledFirst).map((member) => element("li", {},
    element("span", {}, element("strong", {}, memberLink(member) || member.name), member.is_self && small(" (this node)")),
    state(memberState(member)),
    small(details(member).filter(Boolean).join(" · ")),
    // `for_s` is the age of the membership state, and not that of a condition such as "sick".
    small(memberState(member) === member.state && `for ${duration(member.for_s)}`),
    memberLoad(member))));
}

// Shows which node holds each floating address (virtual IP).
function showAddresses(addresses) {
  const rows = Object.entries(addresses);
  byId("floating").hidden = rows.length === 0;
  update(byId("addresses"), table(
    [["Address"], ["Node"], ["Since", "labelled"], ["Because", "labelled"], ["Why this node cannot take it", "labelled"]],
    rows.map(([address, { holder, since, why, why_not, also_at }]) => [
      address,
      also_at ? `${holder}, and another machine: ${also_at}` : holder ?? state("none"),
      since && moment(since),
      why,
      why_not,
    ])));
}

// Leaves out the start and end of a finding that only repeats an event, such as a backend going down.
function withoutRedundantFindings(events) {
  const latestChanges = new Map(); // The text of the latest change of each backend and member.
  const hiddenFindings = new Set(); // The ids of the findings whose start was left out.
  return events.filter(({ event, text, fields }) => {
    if (/^backend is (up|down)$/.test(event)) latestChanges.set(`${fields.pool}/${fields.backend}`, text);
    if (event === "member changed") latestChanges.set(fields.member, text);
    if (event === "finding ended") return !hiddenFindings.delete(fields.id);
    const isRedundant = event === "finding started"
      && [...latestChanges.values()].some((change) => change.startsWith(fields.text));
    if (isRedundant) hiddenFindings.add(fields.id);
    return !isRedundant;
  });
}

// Groups successive events of one kind, such as all backends of a machine going down, into runs.
// Returns a list of events for each line to show.
function runsOf(events) {
  const runs = [];
  for (const event of events) {
    const latest = runs.at(-1)?.[0];
    const isAlike = latest?.event === event.event && event.subject !== "member" && dayOf(latest.at) === dayOf(event.at);
    if (isAlike) runs.at(-1).push(event);
    else runs.push([event]);
  }
  // A run stays on one line only if it is long, and the user has not expanded it.
  const isCollapsed = (run) => run.length > 3 && !unfolded.has(`run/${run.at(-1).at}`);
  return runs.flatMap((run) => isCollapsed(run) ? [run] : run.map((event) => [event]));
}

function eventItem([event, ...alike]) {
  return element("li", { class: event.level },
    element("time", { datetime: event.at }, timeOf(event.at)),
    element("i", { title: event.level }),
    element("span", {}, event.text,
      alike.length && unfoldButton(`run/${alike.at(-1).at}`, `and ${number(alike.length)} more like it`)));
}

function showEvents({ events, gaps, has_earlier }, filter) {
  const runs = runsOf(withoutRedundantFindings(events).reverse());
  const shown = unfolded.has("events") ? runs : runs.slice(0, EVENTS_SHOWN);
  const days = new Map();
  for (const run of shown) {
    const day = isToday(run[0].at) ? "Today" : dayOf(run[0].at);
    if (!days.has(day)) days.set(day, element("ol"));
    days.get(day).append(eventItem(run));
  }
  const hasMore = shown.length < runs.length || has_earlier;
  const uncounted = gaps.filter(({ is_loss }) => is_loss).map(({ node }) => node);
  update(byId("events"),
    uncounted.length && element("p", {}, small(`Sessions that ${uncounted.join(", ")} moved may be missing.`)),
    ...[...days].flatMap(([day, list]) => [element("h3", {}, day), list]),
    !runs.length && empty(filter ? "No event matches the filter." : "None yet."),
    hasMore && !unfolded.has("events") && element("p", { class: "more" }, unfoldButton("events", "Show earlier events")));
}
