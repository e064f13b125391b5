// The Logs view: lists, tails, searches and downloads log files.

import { Refusal, request, requestBytes, urlOf } from "./api.js";
import { button, el, link, table } from "./dom.js";
import { bytes, time } from "./format.js";
import { clusterTabs } from "./sections.js";
import { leaderEpoch } from "./status.js";

/** How much of a file's tail is read first, and how many lines are buffered and shown. */
const [INITIAL_BYTES, MAX_BUFFERED_LINES, MAX_SHOWN_LINES] = [512 * 1024, 20_000, 2000];

/** Lists the log files of a process. `base` is `jobmanager` or `taskmanagers/ID`. */
export const logs = async (base, title) => {
  const found = await request(base + "/logs");
  return [
    el("h2", {}, title),
    table(
      ["File", "#Size", "Modified", ""],
      found.logs.map((log) => [
        link(`logs/${base}/${encodeURIComponent(log.name)}`, log.name),
        bytes(log.size),
        time(log.mtime),
        el("a", { href: urlOf(`${base}/logs/${encodeURIComponent(log.name)}`), download: log.name }, "Download"),
      ]),
    ),
  ];
};

/** The open file: its buffered lines, read position and filters. */
let tail = { path: null };

const newTail = (path) => ({ path, next: null, lines: [], rest: "", decoder: new TextDecoder(), search: "", minLevel: "", follows: true });

const readMore = async (file, base, name) => {
  const found = (await request(base + "/logs")).logs.find((log) => log.name === name);
  if (!found) throw new Refusal(404, `The log file ${name} no longer exists.`);
  const isNew = file.next === null;
  // A file that has shrunk was rotated.
  if (isNew || found.size < file.next) file.next = isNew ? Math.max(0, found.size - INITIAL_BYTES) : 0;
  if (found.size === file.next) return;
  const chunk = await requestBytes(`${base}/logs/${encodeURIComponent(name)}?from=${file.next}`);
  const isCut = isNew && file.next > 0;
  file.next += chunk.byteLength;
  const lines = (file.rest + file.decoder.decode(chunk, { stream: true })).split("\n");
  file.rest = lines.pop();
  // The first line is partial if reading began in the middle of the file.
  file.lines = [...file.lines, ...lines.slice(isCut ? 1 : 0)].slice(-MAX_BUFFERED_LINES);
};

const levelOf = (line) => /\b(ERROR|WARN|INFO|DEBUG|TRACE)\b/.exec(line.slice(0, 200))?.[1] ?? "";

const highlighted = (line, search) => {
  const position = search ? line.toLowerCase().indexOf(search.toLowerCase()) : -1;
  return position < 0
    ? line
    : [line.slice(0, position), el("mark", {}, line.slice(position, position + search.length)), line.slice(position + search.length)];
};

const logFile = async (base, name, refresh) => {
  // After a leader change, the same name is another JobManager's file.
  const path = [base, name, base === "jobmanager" && leaderEpoch()].join("/");
  if (tail.path !== path) tail = newTail(path);
  const file = tail;
  await readMore(file, base, name);
  const levels = { "": null, WARN: ["WARN", "ERROR"], ERROR: ["ERROR"] }[file.minLevel];
  const needle = file.search.toLowerCase();
  const matches = file.lines.filter((line) => (!levels || levels.includes(levelOf(line))) && line.toLowerCase().includes(needle));
  const choose = (minLevel, label) =>
    button(
      label,
      () => {
        file.minLevel = minLevel;
        refresh();
      },
      { "aria-pressed": String(file.minLevel === minLevel) },
    );
  const scroll = ({ currentTarget: box }) => {
    const isAtEnd = box.scrollHeight - box.scrollTop - box.clientHeight < 30;
    if (isAtEnd === file.follows) return;
    file.follows = isAtEnd;
    refresh();
  };
  const follow = () => {
    file.follows = !file.follows;
    refresh();
  };
  const search = (event) => {
    file.search = event.currentTarget.value;
    refresh();
  };
  // Scroll after the new lines are rendered.
  requestAnimationFrame(() => {
    const box = file.follows && document.querySelector(".log");
    if (box) box.scrollTop = box.scrollHeight;
  });
  return [
    el("h1", {}, name),
    clusterTabs("logs"),
    el(
      "div",
      { class: "tools" },
      el("input", { type: "search", "aria-label": "Search the log", placeholder: "Search   /", value: file.search, input: search }),
      choose("", "All"),
      choose("WARN", "Warnings"),
      choose("ERROR", "Errors"),
      button("Follow", follow, { "aria-pressed": String(file.follows), title: "Scroll to new lines" }),
      el("a", { href: urlOf(`${base}/logs/${encodeURIComponent(name)}`), download: name }, "Download"),
      el("span", { class: "dim last", role: "status" }, `${matches.length.toLocaleString()} of the last ${file.lines.length.toLocaleString()} lines`),
    ),
    el(
      "pre",
      { class: "log", tabindex: 0, scroll },
      matches.slice(-MAX_SHOWN_LINES).map((line) => el("span", { class: levelOf(line) }, highlighted(line, file.search), "\n")),
    ),
  ];
};

export const logsOfLeader = async (route, refresh) => {
  const parts = route.split("/");
  if (parts.length > 1) return logFile(parts.slice(0, -1).join("/"), parts.at(-1), refresh);
  const managers = await request("taskmanagers");
  return [
    el("h1", {}, "Logs"),
    clusterTabs("logs"),
    ...(await logs("jobmanager", "Leading JobManager")),
    el("h2", {}, "TaskManagers"),
    table(
      ["TaskManager"],
      managers.taskmanagers.map((one) => [link("taskmanagers/" + encodeURIComponent(one.id), one.id)]),
    ),
  ];
};
