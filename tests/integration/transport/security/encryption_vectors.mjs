// Prints the vectors of docs/contributing/wire.md, 14.4, as JSON. It follows that page, and uses only Node.js's crypto.

import crypto from "node:crypto";

const join = (...parts) => Buffer.concat(parts.map((part) => Buffer.from(part)));
const hex = (text) => Buffer.from(text, "hex");
const uint = (bits, value) => hex(value.toString(16).padStart(bits / 4, "0"));
const lp = (text) => join([text.length], text);
const sha256 = (...parts) => crypto.createHash("sha256").update(join(...parts)).digest();
const hmac = (key, ...parts) => crypto.createHmac("sha256", key).update(join(...parts)).digest();

/** HKDF-Extract and HKDF-Expand together, as two halves. */
function hkdf(salt, secret, ...info) {
  const both = Buffer.from(crypto.hkdfSync("sha256", secret, salt, join(...info), 64));
  return [both.subarray(0, 32), both.subarray(32)];
}

function keyPair(byte) {
  const key = join(hex("302e020100300506032b656e04220420"), Buffer.alloc(32, byte)); // PKCS #8 for X25519
  const privateKey = crypto.createPrivateKey({ key, format: "der", type: "pkcs8" });
  const publicKey = crypto.createPublicKey(privateKey);
  return { privateKey, publicKey, share: Buffer.from(publicKey.export({ format: "jwk" }).x, "base64url") };
}

function proof(key, before, ...fields) {
  const body = join(uint(16, join(...fields).length + 32), ...fields);
  return join(body, hmac(key, before, body));
}

const cookie = Buffer.from([...Array(32).keys()]);
const [i, r] = [keyPair(0x33), keyPair(0x44)];
const HELLO = join("CKT1", [1], Buffer.alloc(32, 0x11));
const CHAL = join("CKT1", [2], Buffer.alloc(24, 0x22), "CKT2AEAD");
const T1 = sha256(HELLO, CHAL);
const [A_i, A_r] = hkdf("clusterkit/1 cookie", cookie, "clusterkit/1 auth", [0], T1);
const AUTH_I = proof(A_i, "", [3, 2, 1], hex("a1a2a3a4a5a6a7a8"), lp("prod"), lp("node-a"), i.share);
const AUTH_R = proof(A_r, AUTH_I, [4, 2, 0], hex("b1b2b3b4b5b6b7b8"), lp("prod"), lp("node-b"), r.share);
const T2 = sha256(T1, AUTH_I, AUTH_R);
const Z = crypto.diffieHellman({ privateKey: i.privateKey, publicKey: r.publicKey });
const [salt] = hkdf("clusterkit/1 cookie", cookie, "clusterkit/2 derived", [0]);
const [S_ir, S_ri] = hkdf(salt, Z, "clusterkit/2 records", [0], T2);

function record(secret, position, payload) {
  let key;
  for (let first = 0; first <= position; first += 1024) {
    key = hmac(secret, "clusterkit/2 key", [0, 1]);
    secret = hmac(secret, key, "clusterkit/2 key", [0, 2]);
  }
  const len = uint(32, payload.length);
  const cipher = crypto.createCipheriv("aes-256-gcm", key, uint(96, position % 1024)).setAAD(len);
  return join(len, cipher.update(payload), cipher.final(), cipher.getAuthTag());
}

const part = (kind, ...body) => join(uint(32, join(...body).length + 1), [kind], ...body);
const resume = (own) => part(1, uint(64, own), uint(64, 0), uint(64, 0), uint(32, 1048576));
const later = join(part(3, uint(64, 0)), part(2, hex("91c0")));

const vectors = { CHAL, AUTH_I, AUTH_R, T2, Z, salt, S_ir, S_ri };
vectors.I0 = record(S_ir, 0, resume(3));
vectors.R0 = record(S_ri, 0, resume(7));
for (const position of [1, 1023, 1024, 1025]) vectors[`I${position}`] = record(S_ir, position, later);
for (const position of [1, 2048]) vectors[`R${position}`] = record(S_ri, position, later);
console.log(JSON.stringify(Object.entries(vectors).map(([name, value]) => [name, value.toString("hex")])));
