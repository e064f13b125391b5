// Short display names for tasks, and alert headlines without them. Pure.

/** The operator names of a task, without suffixes such as `[Source]`. */
export const operatorsOf = (task) => task.split(" -> ").map((name) => name.replace(/\[(Source|Sink|Reader|Writer|Writes|MaterializedTable|PlainTable)\](?=( #\d+)?$)/, ""));

/** A task's name, shortened to its first and last operator. */
export const shortName = (task) => {
  const names = operatorsOf(task);
  return names.length > 2 ? `${names[0]} → … → ${names.at(-1)}` : names.join(" → ");
};

/** The keys of a task's first keyed operator, such as `by bidder` or `on k = k0`, or null. */
export const keysOf = ({ operators = [] }) => {
  for (const { does } of operators) {
    const [, name, keys] = /\b(groupBy|partitionBy|key|where)=\[([^\]]+)\]/.exec(does ?? "") ?? [];
    if (name === "where" && /^\w*Join/.test(does)) return "on " + keys.replace(/^\((.*)\)$/, "$1");
    if (name && name !== "where") return "by " + keys;
  }
  return null;
};

/** Splits an alert's text into a headline, and the details that name tasks and operators. */
export const splitAlert = (text) => {
  const [, headline, details] = /^(.*?is backpressured: .*? of the time)\. (.*)$/s.exec(text) ?? [];
  if (headline) return { headline, details };
  const [, lead, task, cause] = /^(.*?has failed: )(.*? \(subtask \d+, attempt \d+\)): (.*)$/s.exec(text) ?? [];
  return lead ? { headline: lead + cause, details: "In " + task } : { headline: text, details: "" };
};

/** A text without the default catalog and database in its table names. */
export const withShortTables = (text) => text.replaceAll("default_catalog.default_database.", "");

/** Fills a job's id into the commands of a message, whose author may not have known it. */
export const withJobId = (text, id) => text.replace(/(?<=streamkeeper \w+ )JOB\b/g, id);
