// An Express site with sessions. The arguments are its address and the number of workers.
"use strict";

const cluster = require("node:cluster");
const { randomUUID } = require("node:crypto");
const { Client } = require("coracle-kv");
const { SessionStore } = require("coracle-kv/express-session");
const express = require("express");
const session = require("express-session");

const [address, workers] = process.argv.slice(2);

function supervise() {
  const secret = randomUUID();
  for (let started = 0; started < Number(workers); started++) {
    cluster.fork({ SECRET: secret });
  }
  // A worker only closes its server. It must then exit by itself, with its client still open.
  process.on("SIGTERM", () => cluster.disconnect());
  cluster.on("exit", (worker, status, signal) => {
    if (status !== 0) {
      throw new Error(`worker ${worker.id} ended with ${signal ?? status}`);
    }
  });
}

function serve() {
  const kv = new Client(process.env.SEEDS);
  const app = express();
  let active = 0;
  app.use(
    session({
      store: new SessionStore(kv),
      secret: process.env.SECRET,
      cookie: { maxAge: 3_600_000 },
      resave: false,
      saveUninitialized: false,
    }),
  );
  app.get("/visit", async (request, response) => {
    active++;
    const count = await kv.increment("count");
    request.session.visits = (request.session.visits ?? 0) + 1;
    response.json({ count, visits: request.session.visits, worker: process.pid, active });
    active--;
  });
  app.get("/logout", (request, response, next) => {
    request.session.destroy((error) => (error ? next(error) : response.json({})));
  });
  const [host, port] = address.split(":");
  app.listen(Number(port), host);
}

if (cluster.isPrimary) {
  supervise();
} else {
  serve();
}
