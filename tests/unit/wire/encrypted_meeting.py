"""A handshake of the real machines with any settings of ``encryption``, and the vectors of wire.md, 14.4."""

from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from clusterkit.core.wire.admission import Here, judge
from clusterkit.core.wire.encryption import EncryptedWriter, X25519Share
from clusterkit.core.wire.handshake import (
    Admit,
    Admitted,
    BytesReceived,
    Initiator,
    Judge,
    Judged,
    Proven,
    Responder,
    WriteBytes,
)
from clusterkit.core.wire.proof import Encryption, Party, expand, prepare_cookies, sha256
from clusterkit.core.wire.record import Kind, part
from clusterkit.core.wire.session import Resume

COOKIE, PRIVATE_I, PRIVATE_R = bytes(range(32)), b"\x33" * 32, b"\x44" * 32
[KEY] = prepare_cookies(COOKIE)
A, B = Party("node-a", 0xA1A2A3A4A5A6A7A8, "prod"), Party("node-b", 0xB1B2B3B4B5B6B7B8, "prod")


def setting(name, private):
    return None if name == "off" else Encryption(lambda: X25519Share(private), is_required=name == "required")


OF_I, OF_R = setting("preferred", PRIVATE_I), setting("preferred", PRIVATE_R)


@dataclass
class Meeting:
    sent: list = field(default_factory=list)
    last: dict = field(default_factory=dict)  # the last effect of "I" and of "R"

    @property
    def keys(self):
        return [effect.keys for effect in self.last.values() if isinstance(effect, Proven)]


def meet(ours=OF_I, theirs=OF_R, *, change=lambda sent: sent[-1], caller=A, key=KEY, verdict=judge):
    """``change`` gets the messages so far, and returns what arrives instead of the last one."""
    machines = {
        "I": Initiator(caller, key, b"\x11" * 32, expected=None, known_incarnation=lambda _: 0, now=0, encryption=ours),
        "R": Responder(B, [KEY], b"\x22" * 32, now=0, encryption=theirs),
    }
    meeting, pending = Meeting(), [("I", machines["I"].start()[0])]
    while pending:
        side, effect = pending.pop(0)
        meeting.last[side], effects = effect, []
        match effect:
            case WriteBytes():
                meeting.sent.append(effect.data)
                side, data = "R" if side == "I" else "I", change(meeting.sent)
                while data and (size := machines[side].wants):
                    effects += machines[side].step(BytesReceived(data[:size]), 0)
                    data = data[size:]
            case Admit():
                effects = machines[side].step(Admitted(), 0)
            case Judge():
                effects = machines[side].step(
                    Judged(verdict(effect.caller, Here(B, encryption=theirs)), B.incarnation), 0
                )
        pending += [(side, effect) for effect in effects]
    return meeting


def handshake_vectors():
    meeting = meet()
    (hello, chal, auth_i, auth_r), (keys, _) = meeting.sent, meeting.keys
    ours, theirs = map(X25519PrivateKey.from_private_bytes, (PRIVATE_I, PRIVATE_R))
    return {
        "CHAL": chal,
        "AUTH_I": auth_i,
        "AUTH_R": auth_r,
        "T2": sha256(sha256(hello, chal), auth_i, auth_r),
        "Z": ours.exchange(theirs.public_key()),
        "salt": expand(KEY, b"clusterkit/2 derived", b"")[0],
        "S_ir": keys.by_initiator,
        "S_ri": keys.by_responder,
    }


def record_vectors():
    keys, records = meet().keys[0], {}
    for side, secret, session in (("I", keys.by_initiator, 3), ("R", keys.by_responder, 7)):
        writer = EncryptedWriter(secret)
        records[f"{side}0"] = writer.seal([part(Kind.RESUME, Resume(session, 0, 0, 1 << 20).pack())])
        for position in range(1, 2_049):
            records[f"{side}{position}"] = writer.seal_usual(0, b"\x91\xc0")
    return {name: records[name] for name in ("I0", "R0", "I1", "R1", "I1023", "I1024", "I1025", "R2048")}
