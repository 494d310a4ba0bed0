// A clusterkit client for Node.js that uses only built-in modules. It follows docs/contributing/wire.md; "§" names a section there.
//
//   CLUSTERKIT_COOKIE=... node examples/call_from_javascript.mjs HOST PORT ping | members | ask NODE SERVER EVENT [JSON]
//
// Each call opens one encrypted session, which survives lost connections. It leaves out TLS, timestamps, the sender's
// checks of payloads (§6.1), and the timers of §5.1, because nothing here waits longer than DEADLINE.

import { createCipheriv, createDecipheriv, createHash, createHmac, createPublicKey, diffieHellman } from "node:crypto";
import { generateKeyPairSync, randomBytes, timingSafeEqual } from "node:crypto";
import { connect } from "node:net";

const [DEADLINE, MAX] = [5000, 1 << 20]; // ms for a whole call, including connecting; bytes of the largest accepted record
const join = (...parts) => Buffer.concat(parts);
const u = (size, n) => Buffer.from(BigInt.asUintN(8 * size, BigInt(n)).toString(16).padStart(2 * size, "0"), "hex");

/** With `lost`, only the connection failed, and the session continues on a new one. Otherwise the session ends. */
const fail = (name, message, lost = false) => {
  throw Object.assign(new Error(message), { name, lost });
};

// -- Payloads (§6.1), in msgpack
/** Packs JSON values and Buffers. It does not use the shortest forms, since nodes accept any valid one. */
export function pack(value) {
  if (value === null || typeof value === "boolean") return u(1, { null: 0xc0, false: 0xc2, true: 0xc3 }[value]);
  if (Number.isSafeInteger(value)) return join(u(1, 0xd3), u(8, value));
  if (typeof value === "number") return join(u(1, 0xcb), Buffer.from(new Float64Array([value]).buffer).swap64());
  if (typeof value === "string") return join(u(1, 0xdb), u(4, Buffer.byteLength(value)), Buffer.from(value));
  if (Buffer.isBuffer(value)) return join(u(1, 0xc6), u(4, value.length), value);
  if (Array.isArray(value)) return join(u(1, 0xdd), u(4, value.length), ...value.map(pack));
  const entries = Object.entries(value);
  return join(u(1, 0xdf), u(4, entries.length), ...entries.flat().map(pack));
}

/** Unpacks everything except extensions. An integer that is too large for a number becomes a string. */
export function unpack(bytes) {
  let at = 0;
  const take = (size) => bytes.subarray(at, (at += size)); // fewer at the end, which the last line sees
  const count = (size) => take(size).readUIntBE(0, size);
  const big = (size) => BigInt(`0x${take(size).toString("hex")}`);
  const exact = (integer) => (Number.isSafeInteger(Number(integer)) ? Number(integer) : String(integer));
  const text = (size) => new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(take(size));
  const list = (length, item = value) => Array.from({ length }, () => item());
  const map = (length) => Object.fromEntries(list(length, () => [value(), value()]));
  const value = () => {
    const first = count(1);
    if (first < 0x80 || first >= 0xe0) return (first << 24) >> 24;
    if (first < 0xa0) return (first < 0x90 ? map : list)(first & 15);
    if (first < 0xc0) return text(first & 31);
    if (first === 0xc0) return null;
    if (first === 0xc2 || first === 0xc3) return first === 0xc3;
    if (first >= 0xc4 && first <= 0xc6) return take(count(1 << (first - 0xc4)));
    if (first === 0xcb) return take(8).readDoubleBE();
    if (first >= 0xcc && first <= 0xcf) return exact(big(1 << (first - 0xcc)));
    if (first >= 0xd0 && first <= 0xd3) return exact(BigInt.asIntN(8 << (first - 0xd0), big(1 << (first - 0xd0))));
    if (first >= 0xd9 && first <= 0xdb) return text(count(1 << (first - 0xd9)));
    if (first >= 0xdc && first <= 0xdf) return (first < 0xde ? list : map)(count(2 << (first & 1)));
    return fail("ProtocolError", `msgpack of a type unknown here, 0x${first.toString(16)}`);
  };
  const whole = value();
  return at === bytes.length ? whole : fail("ProtocolError", "msgpack of another length");
}

// -- The proof (§2) and the keys (§14.1, §14.2)
const VERSION = 2;
const STATUS = ["ACCEPT", "VERSION", "SELF", "RING", "OLD_BOOT", "NAME_TAKEN", "CROSSED", "LEAVING", "FULL"]; // §2.3
const sha256 = (...data) => createHash("sha256").update(join(...data)).digest();
const hmac = (key, ...data) => createHmac("sha256", key).update(join(...data)).digest();
const lp = (text) => join(u(1, text.length), Buffer.from(text));
/** HKDF-Expand for 64 bytes. Node's own `hkdf` cannot leave out the step Extract. */
const twoKeys = (secret, label, ...transcript) => {
  const info = join(Buffer.from(`${label}\0`), ...transcript);
  const first = hmac(secret, info, u(1, 1));
  return [first, hmac(secret, first, info, u(1, 2))];
};
const fresh = () => ({ nonce: randomBytes(32), privateKey: generateKeyPairSync("x25519").privateKey });
const shareOf = (privateKey) => createPublicKey(privateKey).export({ format: "der", type: "spki" }).subarray(-32);
const exchange = (privateKey, share) => {
  const key = { kty: "OKP", crv: "X25519", x: share.toString("base64url") };
  try {
    return diffieHellman({ privateKey, publicKey: createPublicKey({ key, format: "jwk" }) }); // refuses a result of zeros
  } catch {
    return fail("ProtocolError", "a proof without a valid share");
  }
};

/** Returns the node that answered, and the first secret of each direction. `known` is the node of this session so far, if any. */
export async function handshake({ read, write }, cookie, me, known, { nonce, privateKey } = fresh()) {
  const hello = join(Buffer.from("CKT1\x01"), nonce);
  write(hello);
  const chal = await read(37);
  if (chal.toString("latin1", 0, 5) !== "CKT1\x02") fail("ProtocolError", "no node of clusterkit", true);
  if (chal.toString("latin1", 29) !== "CKT2AEAD") {
    fail("EncryptionRequired", 'the node does not encrypt: start it with encryption="preferred" or "required"');
  }
  const [prk, t1] = [hmac("clusterkit/1 cookie", Buffer.from(cookie)), sha256(hello, chal)];
  const [mine, theirs] = twoKeys(prk, "clusterkit/1 auth", t1);
  const fields = join(u(1, 3), u(1, VERSION), u(1, me.role), u(8, me.boot), lp(me.ring), lp(me.name), shareOf(privateKey));
  const claim = join(u(2, fields.length + 32), fields);
  const authI = join(claim, hmac(mine, claim));
  write(authI);
  const length = await read(2).catch((error) => fail("AuthFailed", `${error.message}: another cookie?`, true));
  const size = length.readUInt16BE();
  if (size < 46 || size > 205) fail("ProtocolError", "a proof of a wrong length", true);
  const authR = join(length, await read(size));
  const [reply, mac] = [authR.subarray(0, -32), authR.subarray(-32)];
  if (!timingSafeEqual(mac, hmac(theirs, authI, reply))) fail("AuthFailed", "the node does not know the cookie", true);
  const [kind, version, status, boot, nameAt] = [reply[2], reply[3], reply[4], reply.readBigUInt64BE(5), 14 + reply[13]];
  const shareAt = nameAt + 1 + reply[nameAt];
  const [ring, name] = [reply.toString("latin1", 14, nameAt), reply.toString("latin1", nameAt + 1, shareAt)];
  const legal = /^[\w.-]{0,64}$/.test(ring) && /^[\w.-]{1,64}$/.test(name) && reply[nameAt] === name.length;
  if (kind !== 4 || !boot || !legal || !STATUS[status]) fail("ProtocolError", "a proof with malformed fields");
  const who = `node ${name}, version ${version}, ring ${ring || "none"}`;
  if (status !== 0) fail("Refused", `${STATUS[status]} by ${who}`);
  if (version !== VERSION) fail("VersionMismatch", who);
  if (me.ring && ring !== me.ring) fail("WrongRing", who);
  if (known && name !== known.name) fail("WrongNode", who);
  if (known && boot < known.boot) fail("OldIncarnation", who);
  const [salt] = twoKeys(prk, "clusterkit/2 derived");
  const secret = hmac(salt, exchange(privateKey, reply.subarray(shareAt)));
  return [{ name, boot }, twoKeys(secret, "clusterkit/2 records", sha256(t1, authI, authR))];
}

// -- Records (§3, §14.3): lists of parts, each a pair of kind and body
const [RESUME, DATA, ACK, PING, PONG, GOODBYE] = [1, 2, 3, 4, 5, 6];
const BODY = { [RESUME]: 28, [ACK]: 8, [PING]: 8, [PONG]: 8, [GOODBYE]: 1 };

/** Returns a function that makes the cipher for the next record of one direction. A key lasts for 1,024 records. */
function ciphers(create, secret) {
  let [key, n] = [null, 0];
  return (length) => {
    if (n % 1024 === 0) [key, secret] = twoKeys(secret, "clusterkit/2 key");
    return create("aes-256-gcm", key, u(12, n++ % 1024), { authTagLength: 16 }).setAAD(length);
  };
}

export function records({ read, write }, [secretOut, secretIn]) {
  const [nextOut, nextIn] = [ciphers(createCipheriv, secretOut), ciphers(createDecipheriv, secretIn)];
  let came = 0;
  const send = (...parts) => {
    const payload = join(...parts.flatMap(([kind, body]) => [u(4, body.length + 1), u(1, kind), body]));
    const length = u(4, payload.length);
    const cipher = nextOut(length);
    write(join(length, cipher.update(payload), cipher.final(), cipher.getAuthTag()));
  };
  const receive = async () => {
    const [n, length] = [came++, await read(4)];
    const size = length.readUInt32BE();
    if (n === 0 ? size !== 33 : size < 5 || size > MAX) fail("LinkLost", `a record of ${size} bytes`, true);
    const [cipher, sealed] = [nextIn(length), await read(size + 16)];
    const payload = cipher.update(sealed.subarray(0, size));
    try {
      cipher.setAuthTag(sealed.subarray(size)).final();
    } catch {
      fail("LinkLost", "a record with a wrong tag", true);
    }
    const parts = [];
    for (let rest = payload, end; rest.length > 0; rest = rest.subarray(end)) {
      end = rest.length < 5 ? Infinity : 4 + rest.readUInt32BE();
      const [kind, body] = [rest[4], rest.subarray(5, end)];
      const fits = end <= rest.length && (kind === DATA ? body.length > 0 : body.length === BODY[kind]);
      parts.push(fits ? [kind, body] : fail("ProtocolError", `a part of kind ${kind} that does not fit`));
    }
    const order = parts.map(([kind]) => kind).join("");
    if (!(n === 0 ? /^1$/ : /^[345]*2?[345]*6?$/).test(order)) fail("ProtocolError", `parts ${order} in record ${n}`);
    return parts;
  };
  return { send, receive };
}

// -- The session (§4) of one call (§6, §8)
const [CALL, REPLY, ERROR] = [1, 4, 5];

function dial(host, port) {
  const socket = connect({ host, port, noDelay: true }).on("error", () => {}); // read() reports errors
  const chunks = socket[Symbol.asyncIterator]();
  let came = Buffer.alloc(0);
  const read = async (size) => {
    while (came.length < size) {
      const { value } = await chunks.next().catch((error) => fail("LinkLost", error.message || error.code, true));
      came = join(came, value ?? fail("LinkLost", "closed by the node", true));
    }
    const bytes = came.subarray(0, size);
    came = came.subarray(size);
    return bytes;
  };
  return { read, write: (bytes) => socket.write(bytes), cut: (why) => socket.destroy(new Error(why)) };
}

/** Runs one connection of the session, from HELLO to GOODBYE unless it breaks first. Returns the answer. */
async function converse(stream, cookie, me, session) {
  const [node, keys] = await handshake(stream, cookie, me, session.node);
  if (session.node && node.boot > session.node.boot) fail("NodeDown", "the node has restarted (executed: maybe)");
  const { send, receive } = records(stream, keys);
  const acknowledge = (n) => (session.acked <= n && n <= 1n ? (session.acked = n) : fail("ProtocolError", `ACK ${n}`));
  send([RESUME, join(u(8, 1), u(8, session.peer), u(8, session.received), u(4, MAX))]);
  const [[, body]] = await receive();
  const [own, peer, received, max] = [...[0, 8, 16].map((at) => body.readBigUInt64BE(at)), body.readUInt32BE(24)];
  if (!own || max < 1 << 16 || max > 1 << 26) fail("ProtocolError", "a RESUME out of range");
  if (own < session.peer) fail("LinkLost", "a RESUME older than one seen", true);
  if (own > session.peer && session.peer) fail("NodeDown", "the node ended the session (executed: maybe)");
  if (own === session.peer) acknowledge(peer === 1n ? received : 0n);
  Object.assign(session, { node, peer: own });
  if (!session.acked) send([DATA, session.messages]);
  let answer;
  while (!answer) {
    const back = [];
    for (const [kind, body] of await receive()) {
      if (kind === PING) back.push([PONG, body]);
      if (kind === ACK) acknowledge(body.readBigUInt64BE());
      if (kind === GOODBYE && !answer && body[0] === 3) fail("LinkLost", "the node wants another link", true);
      if (kind === GOODBYE && !answer) fail("NodeDown", `the node said goodbye, ${body[0]} (executed: maybe)`);
      if (kind !== DATA) continue;
      const messages = unpack(body);
      if (!messages.every?.(([op]) => op === REPLY || op === ERROR)) fail("ProtocolError", "a DATA of no answers");
      session.received += BigInt(messages.length);
      back.push([ACK, u(8, session.received)]);
      answer = messages.find(([, id]) => id === 1);
    }
    if (back.length > 0) send(...back);
  }
  send([GOODBYE, u(1, 1)]);
  setTimeout(stream.cut, 1000).unref();
  await stream.read(Infinity).catch(() => {}); // until the node closes too (§5.2)
  return answer;
}

/** Calls the command server of a node, and reconnects if the connection is lost. */
export async function call(host, port, cookie, handler, args, ring = "") {
  if (Buffer.byteLength(cookie) < 16) fail("ConfigError", "a cookie has at least 16 bytes (§1)");
  const boot = (BigInt(Date.now() - Date.UTC(2020)) << 22n) | BigInt(randomBytes(4).readUInt32BE() >>> 10);
  const me = { role: 2, boot, ring, name: `cli-${randomBytes(6).toString("hex")}` };
  const message = pack([CALL, 1, "clusterkit.command", handler, DEADLINE, pack(args)]);
  const session = { node: null, peer: 0n, received: 0n, acked: 0n, messages: join(u(1, 0x91), message) }; // of one
  for (const end = Date.now() + DEADLINE; ; await new Promise((go) => setTimeout(go, 100))) {
    const stream = dial(host, port);
    setTimeout(stream.cut, end - Date.now(), `no answer within ${DEADLINE} ms (executed: maybe)`).unref();
    try {
      const [op, , ...rest] = await converse(stream, cookie, me, session);
      const reply = unpack(rest.at(-1));
      if (op === REPLY) return reply;
      const text = rest[0] === "raised" ? `${reply.type}: ${reply.text}` : reply; // §6.2, §6.3
      fail("CallFailed", `${rest[0]}: ${text} (executed: ${rest[1] ? "maybe" : "no"})`);
    } catch (error) {
      stream.cut();
      if (!error.lost || !session.node || Date.now() >= end) throw error;
    }
  }
}

// -- The program
async function main([host, port, command, ...rest]) {
  const usage = "HOST PORT ping | members | ask NODE SERVER EVENT [JSON]";
  if (!{ __proto__: null, ping: [0], members: [0], ask: [3, 4] }[command]?.includes(rest.length)) fail("usage", usage);
  const args = command === "ask" ? [...rest.slice(0, 3), JSON.parse(rest[3] ?? "null"), DEADLINE / 1000 - 0.5] : [];
  const reply = await call(host, Number(port), process.env.CLUSTERKIT_COOKIE ?? "", command, args);
  if (command === "ask" && !reply.ok) fail(reply.error, `${reply.message} (executed: ${reply.executed})`);
  console.log(JSON.stringify(command === "ask" ? reply.value : reply, null, 2));
}

if (process.argv[1]?.endsWith("call_from_javascript.mjs")) {
  main(process.argv.slice(2)).catch((error) => {
    console.error(`${error.name}: ${error.message}`);
    process.exitCode = 1;
  });
}
