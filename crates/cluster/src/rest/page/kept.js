// What the browser keeps, so that nothing typed is lost by a reload. It may refuse: then it is kept as long as the page is open.

const PREFIX = "streamkeeper.";

const memory = new Map();

/** `storage`: `localStorage`, which stays, or `sessionStorage`, which goes with the tab. */
export const keep = (name, value, storage = "localStorage") => {
  memory.set(storage + name, value);
  try {
    if (value === null) window[storage].removeItem(PREFIX + name);
    else window[storage].setItem(PREFIX + name, JSON.stringify(value));
  } catch {
    // Full, or forbidden: the memory has it.
  }
};

export const kept = (name, storage = "localStorage") => {
  if (memory.has(storage + name)) return memory.get(storage + name);
  try {
    return JSON.parse(window[storage].getItem(PREFIX + name));
  } catch {
    return null;
  }
};
