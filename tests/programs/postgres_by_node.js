// What test_postgres_protocol.py asks by node-postgres: `check URL` prints a line for each check, and `read URL…` one for each read of `sales`.
const { Client } = require("pg");
const [mode, ...urls] = process.argv.slice(2);

// The driver takes one host, so the next is tried here.
async function connect([url, ...others]) {
  const client = new Client({ connectionString: url });
  // The next query reports it.
  client.on("error", () => {});
  return client.connect().then(() => client, (error) => (others.length ? connect(others) : Promise.reject(error)));
}

async function check() {
  const client = await connect(urls);
  const say = (what, query) =>
    client.query({ rowMode: "array", ...query }).then((result) => JSON.stringify(result.rows), (error) => `${error.code} ${error.message}`)
      .then((answer) => console.log(`${what}: ${answer}`));
  // The driver misreads results in binary, also those of PostgreSQL, so there is only text.
  await say("text", { text: "SELECT * FROM kinds WHERE id = 1" });
  await say("parameters", {
    text: "SELECT id FROM kinds WHERE yes = $1 AND price = $2 AND octets = $3 AND instant = $4 AND id = ANY($5)",
    values: [true, -12345.06, Buffer.from([0, 255]), new Date("2024-02-29T12:30:45.120Z"), [1, 2]],
  });
  for (const country of ["DE", "FR"]) await say(country, { name: "one", text: "SELECT n FROM sales WHERE country = $1", values: [country] });
  await say("unknown", { text: "SELECT * FROM nowhere WHERE n = $1", values: [1] });
  await client.query("BEGIN; DECLARE few CURSOR FOR SELECT n FROM thousand ORDER BY n; FETCH 2 FROM few");
  await say("cursor", { text: "FETCH 2 FROM few" });
  await client.query("CLOSE few; COMMIT");
  await client.end();
}

async function read() {
  for (;;) {
    let client;
    try {
      for (client = await connect(urls); ; await new Promise((go) => setTimeout(go, 50))) {
        const { rows } = await client.query("SELECT country, n FROM sales ORDER BY country");
        console.log(rows.map((row) => `${row.country}=${row.n}`).join());
      }
    } catch (error) {
      console.log(`failed: ${error.message}`);
      client?.end();
    }
  }
}

(mode === "check" ? check : read)();
