// The current user and role.

const ROLES = ["see", "operate", "administer"];

let user = { name: null, role: "administer" };

/** The roles only hide controls. The server enforces them in any case. */
export const setUser = (current) => {
  if (current) user = current;
};

export const hasRole = (role) => ROLES.indexOf(user.role) >= ROLES.indexOf(role);

export const userName = () => user.name;
