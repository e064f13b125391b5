// The page of a JobManager. Each view reads the REST API anew every two seconds, and becomes what it finds.

import { alerts } from "./alerts.js";
import { cluster, taskManager } from "./cluster.js";
import { configuration } from "./configuration.js";
import { el, patch } from "./dom.js";
import { editor } from "./editor.js";
import { ensemble } from "./ensemble.js";
import { events } from "./events.js";
import { isSeenTo } from "./firing.js";
import { job } from "./job.js";
import { jobs } from "./jobs.js";
import { logsOfLeader } from "./logs.js";
import { feel, otherJobManagers } from "./pulse.js";
import { userName } from "./session.js";
import { tables } from "./tables.js";

const REFRESH_MS = 2000;

/** Each gives its elements for what stands behind its name, and gets a function that shows it anew. */
const VIEWS = {
  "": jobs,
  jobs: job,
  cluster,
  taskmanagers: taskManager,
  sql: editor,
  tables,
  events,
  alerts,
  configuration,
  zookeeper: ensemble,
  logs: logsOfLeader,
};

/** Under which entry of the navigation the others are. */
const WITHIN = { jobs: "", taskmanagers: "cluster", zookeeper: "cluster", logs: "cluster" };

const at = (id) => document.getElementById(id);

const tell = (...message) => {
  const says = message.flat().filter(Boolean);
  patch(at("error"), [el("span", {}, says)]);
  at("error").hidden = says.length === 0;
};

/** Anybody can write anything into an address. */
const decoded = (part) => {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
};

const place = () => location.hash.replace(/^#?\/?/, "");

/** What is on the screen, and when it was true. */
let shown = null;
let shownAt = 0;
/** The place that is being read. */
let reading = null;
/** Somebody wants to see what has changed since the reading began. */
let isAsked = false;

/** Which thing a place is about: its parts are shown without beginning anew. */
const thing = (hash) => hash?.split("/", 2).join("/");

const show = (hash, view, found) => {
  const isSame = shown === hash || (view === job && thing(shown) === thing(hash));
  if (isSame) patch(at("view"), found);
  else {
    at("view").replaceChildren(...found);
    if (shown !== null) scrollTo(0, 0);
  }
  shown = hash;
  shownAt = Date.now();
};

const showPulse = ({ leader, problem, causes }) => {
  const open = (causes ?? []).filter((one) => !isSeenTo(one));
  const errors = open.filter((one) => one.severity === "error").length;
  const badge = at("alerts");
  badge.hidden = open.length === 0;
  badge.className = "badge " + (errors > 0 ? "bad" : "warn");
  badge.textContent = open.length;
  // Whoever has the page among others sees it there.
  const heading = at("view").querySelector("h1")?.firstChild?.textContent;
  document.title = [open.length > 0 && `(${open.length})`, heading && `${heading} ·`, "Streamkeeper"].filter(Boolean).join(" ");
  at("leader").textContent = [userName(), leader ? `${leader.id} leads` : "nobody leads"].filter(Boolean).join(" · ");
  at("leader").title = leader ? `epoch ${leader.epoch}, ${leader.rest_address}` : "";
  tell(problem);
};

/** What is on the screen is old: this says so, and where to go on. */
const lament = (error) => {
  at("view").classList.toggle("old", shown !== null);
  const old = shownAt > 0 && ` What you see is of ${new Date(shownAt).toLocaleTimeString()}.`;
  const others = error.status === 0 ? otherJobManagers() : [];
  const links = others.map(({ id, url }) => [" ", el("a", { href: `${url}/${location.hash}` }, `Go on at ${id}`), "."]);
  tell(error.message, old, links);
};

const refresh = async () => {
  const hash = place();
  const [name, ...rest] = hash.split("/").map(decoded);
  const view = VIEWS[name] ?? jobs;
  if (reading === hash) {
    isAsked = true;
    return;
  }
  reading = hash;
  try {
    const isStill = shown === hash && view.isStill;
    // What somebody may do has to be known first.
    const first = shown === null ? await feel() : null;
    const [pulse, found] = await Promise.all([first ?? feel(), isStill ? null : view(rest.join("/"), refresh)]);
    if (place() !== hash) return;
    if (found) show(hash, view, found);
    at("view").classList.remove("old");
    showPulse(pulse);
  } catch (error) {
    if (place() === hash) lament(error);
  } finally {
    // Somebody may be somewhere else by now, which is read beside it.
    if (reading === hash) {
      reading = null;
      if (isAsked) refresh();
      isAsked = false;
    }
  }
};

const navigate = () => {
  const [name] = place().split("/");
  for (const entry of document.querySelectorAll("header nav a")) {
    if (entry.hash === "#/" + (WITHIN[name] ?? name)) entry.setAttribute("aria-current", "page");
    else entry.removeAttribute("aria-current");
  }
  refresh();
};

// Its address would name a view.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  at("view").focus();
});
addEventListener("hashchange", navigate);
addEventListener("changed", refresh);
addEventListener("keydown", (event) => {
  const search = event.key === "/" && !event.target.matches("input, textarea, select") && at("view").querySelector("input[type=search]");
  if (!search) return;
  event.preventDefault();
  search.focus();
});
// Whoever reads or copies something is not disturbed.
setInterval(() => !document.hidden && getSelection().isCollapsed && refresh(), REFRESH_MS);
document.addEventListener("visibilitychange", () => !document.hidden && refresh());
navigate();
