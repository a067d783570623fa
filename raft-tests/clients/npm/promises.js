// Watches and locks of the npm package `consul`, against the port that is the first argument.
"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const Consul = require("consul");

const consul = new Consul({ host: "127.0.0.1", port: Number(process.argv[2]) });

/// Watches what `method` reads; `next` resolves with what it is after the next change.
function watch(method, options) {
  const watch = consul.watch({ method, options: { wait: "60s", ...options } });
  const changes = [];
  watch.on("change", (data) => changes.push(data));
  watch.on("error", (error) => {
    throw error;
  });
  const next = async () => {
    while (changes.length === 0) await once(watch, "change");
    return changes.shift();
  };
  return { next, changes, end: () => watch.end() };
}

async function services() {
  const web = watch(consul.health.service, { service: "web", passing: true });
  const ports = async () => (await web.next()).map((one) => one.Service.Port);
  assert.deepEqual(await ports(), []);
  await consul.agent.service.register({ name: "web", port: 80, check: { ttl: "60s", status: "passing" } });
  assert.deepEqual(await ports(), [80]);
  await consul.agent.check.fail("service:web");
  assert.deepEqual(await ports(), []);
  await consul.agent.service.deregister("web");
  web.end();
}

async function keys() {
  const below = watch(consul.kv.get, { key: "app/", recurse: true });
  const values = async () => ((await below.next()) ?? []).map((one) => `${one.Key}=${one.Value}`);
  assert.deepEqual(await values(), []);
  await consul.kv.set("app/ç a", "1");
  assert.deepEqual(await values(), ["app/ç a=1"]);
  // what is elsewhere is no change here
  await consul.kv.set("other", "1");
  await consul.kv.set("app/b", "2");
  assert.deepEqual(await values(), ["app/b=2", "app/ç a=1"]);
  await consul.kv.del({ key: "app/", recurse: true });
  assert.deepEqual(await values(), []);
  assert.deepEqual(below.changes, []);
  below.end();
}

/// Takes the lock as soon as it is free, and returns the session that holds it then.
async function lock(name, key) {
  const { ID: session } = await consul.session.create({ name, ttl: "10s", lockdelay: "1s" });
  const held = watch(consul.kv.get, { key });
  for (;;) {
    const found = await held.next();
    if (found?.Session) continue;
    // after the end of a session, nobody gets its locks for the lock delay
    while (!(await consul.kv.set({ key, value: name, acquire: session }))) {
      if ((await consul.kv.get(key))?.Session) break;
    }
    if ((await consul.kv.get(key)).Session === session) break;
  }
  held.end();
  return session;
}

async function locks() {
  const holder = async () => (await consul.kv.get("lock")).Value;
  const one = await lock("one", "lock");
  assert.equal(await holder(), "one");
  let isTaken = false;
  const waiting = lock("two", "lock").then((session) => ((isTaken = true), session));
  await consul.session.renew(one);
  assert.deepEqual([isTaken, await holder()], [false, "one"]);
  await consul.session.destroy(one);
  const two = await waiting;
  assert.equal(await holder(), "two");
  assert.equal(await consul.kv.set({ key: "lock", value: "one", release: two }), true);
  const third = await lock("three", "lock");
  assert.deepEqual([await holder(), (await consul.kv.get("lock")).LockIndex], ["three", 3]);
  await assert.rejects(consul.session.renew(one), /not found/);
  await consul.session.destroy(third);
}

// One after another: as in Consul, the index of a prefix without keys changes with every other key.
services().then(keys).then(locks).then(() => process.exit(0));
