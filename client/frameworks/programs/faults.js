// Asks the testbed for the loss of a node.
"use strict";

const net = require("node:net");
const { text } = require("node:stream/consumers");

/** Resolves once the leader of the key `count` is dead. */
async function loseLeader() {
  const [host, port] = process.env.LOSE_LEADER.split(":");
  if ((await text(net.connect(Number(port), host))) !== "lost") {
    throw new Error("the testbed could not kill a leader: see its output");
  }
}

module.exports = { loseLeader };
