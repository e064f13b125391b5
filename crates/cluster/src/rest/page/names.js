// What tasks are called where there is little room.

/** The operators of a task, as people name them. */
export const operatorsOf = (task) => task.split(" -> ").map((name) => name.replace(/\[(Source|Sink)\](?=( #\d+)?$)/, ""));

/** A task by its first and its last operator. */
export const shortName = (task) => {
  const names = operatorsOf(task);
  return names.length > 2 ? `${names[0]} → … → ${names.at(-1)}` : names.join(" → ");
};

/** By what the first operator of a task that has keys tells rows apart, as in `by bidder` or `on k = k0`; null: none has any. */
export const keysOf = ({ operators = [] }) => {
  for (const { does } of operators) {
    const [, name, keys] = /\b(groupBy|partitionBy|key|where)=\[([^\]]+)\]/.exec(does ?? "") ?? [];
    if (name === "where" && /^\w*Join/.test(does)) return "on " + keys.replace(/^\((.*)\)$/, "$1");
    if (name && name !== "where") return "by " + keys;
  }
  return null;
};
