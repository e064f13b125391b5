// Browser storage for drafts and history. If storage is unavailable, values last as long as the page.

const PREFIX = "streamkeeper.";

const memory = new Map();

/**
 * `storage` is `localStorage`, which persists, or `sessionStorage`, which ends with the tab. Null deletes.
 */
export const store = (name, value, storage = "localStorage") => {
  memory.delete(storage + name);
  try {
    if (value === null) window[storage].removeItem(PREFIX + name);
    else window[storage].setItem(PREFIX + name, JSON.stringify(value));
  } catch {
    // Storage is full or disabled.
    memory.set(storage + name, value);
  }
};

export const loadStored = (name, storage = "localStorage") => {
  if (memory.has(storage + name)) return memory.get(storage + name);
  try {
    return JSON.parse(window[storage].getItem(PREFIX + name));
  } catch {
    return null;
  }
};
