"""Generates nested supervision trees, and scripts of what happens to them. All times are in milliseconds.

A script is a list of steps, each a time and its operations. An operation is a kind, an actor's name and an argument.
"""

from random import Random

REQUESTS = ("start_child", "stop_child", "restart_child", "delete_child")
_KINDS = ["exit"] * 5 + ["together", "timer", "timer", "cancel", "monitor", "demonitor", "start_child", *REQUESTS]
_UNDOES = {"cancel": "timer", "unlink": "link", "demonitor": "monitor"}


class Script:
    """A `tree` and its `steps`."""

    def __init__(self, seed):
        self.seed = seed
        self.rng = rng = Random(seed)
        self.workers, self.supervisors, self.steps = [], [], []
        has_links = rng.random() < 0.3  # a link passes queued messages, so such scripts have no slow handlers
        self.kinds = _KINDS + (["link"] * 5 + ["unlink"] * 2 if has_links else ["work"] * 3)
        self.tree = self._supervisor("never", 0)
        time = rng.randint(1, 1500)
        for _ in range(rng.randint(5, 30)):
            time += rng.randint(1, rng.choice([100, 1500]))
            self.steps.append((time, self._operations()))
        if rng.random() < 0.75:  # otherwise the stop may meet a restart
            time += 100_000
            self.steps.append((time, [("list", spec["name"], 0) for spec, _ in self.supervisors]))
        self.steps.append((time + rng.randint(1, 300), [("stop", "s0", 0)]))

    def _spec(self, name, auto_shutdown):
        restart = self.rng.choice(["permanent"] * 3 + ["transient"] * 2 + ["temporary"])
        significant = auto_shutdown != "never" and restart != "permanent" and self.rng.random() < 0.5
        return {"name": name, "restart": restart, "significant": significant, "shutdown": "long"}

    def _worker(self, auto_shutdown):
        rng, spec = self.rng, self._spec(f"w{len(self.workers)}", auto_shutdown)
        self.workers.append(spec)
        spec["shutdown"] = rng.choice(["long"] * 4 + ["short", "kill"])
        spec["init"] = rng.randint(1, rng.choice([30, 400]))
        spec["terminate"] = rng.choice([0, rng.randint(1, 30), rng.randint(1, 400)])
        spec["bad_inits"] = [run for run in range(1, 9) if rng.random() < (0.01 if run == 1 else 0.12)]
        spec["bad_end"] = rng.random() < 0.15
        spec["traps"] = rng.random() < 0.3
        return spec

    def _supervisor(self, auto_shutdown, depth):
        rng, spec, dynamic = self.rng, self._spec(f"s{len(self.supervisors)}", auto_shutdown), []
        self.supervisors.append((spec, dynamic))
        spec["strategy"] = rng.choice(["one_for_one", "one_for_all", "rest_for_one"])
        spec["intensity"] = rng.choice([0, 1, 2, 5] if depth else [1, 3, 8, 20])
        spec["auto_shutdown"] = rng.choice(["never"] * 5 + ["any_significant", "all_significant"])
        spec["children"] = [self._child(spec, depth) for _ in range(rng.randint(1, 4))]
        dynamic += [self._child(spec, depth) for _ in range(rng.randint(0, 2))]
        return spec

    def _child(self, parent, depth):
        if depth < 2 and self.rng.random() < 0.22:
            return self._supervisor(parent["auto_shutdown"], depth + 1)
        return self._worker(parent["auto_shutdown"])

    def _operations(self):
        rng = self.rng
        one, other = rng.choice(self.workers), rng.choice(self.workers)
        parent, dynamic = rng.choice(self.supervisors)
        name, kind = one["name"], rng.choice(self.kinds)
        previous = self.steps[-1][1] if self.steps else []
        if previous and previous[0][0] in ("link", "unlink") and rng.random() < 0.8:  # put that link to the test
            last, *pair = previous[0]
            rng.shuffle(pair)
            kind, name = "exit", pair[0]
            if last == "link" and rng.random() < 0.4:
                return [("unlink", *pair)]
        if kind == "link" and len(self.workers) > 1:  # the first workers are the most likely to be running
            return [(kind, *(spec["name"] for spec in rng.sample(self.workers[:3], 2)))]
        if earlier := [done for _, some in self.steps for done in some if done[0] == _UNDOES.get(kind)]:
            return [(kind, *earlier[-1][1:])]
        if kind == "together":
            return [("exit", name, "boom"), ("exit", other["name"], "boom")]
        if kind == "start_child":
            return [(kind, parent["name"], rng.choice(dynamic or parent["children"]))]
        if kind in REQUESTS:
            return [(kind, parent["name"], rng.choice(dynamic + parent["children"])["name"])]
        if kind == "exit":
            return [(kind, name, rng.choice(["boom", "boom", "normal", "shutdown", "other"]))]
        if kind == "work":  # a short shutdown would add its overtime
            return [(kind, name, rng.randint(1, 900)) for _ in range(2) if one["shutdown"] != "short"]
        return [(kind, name, rng.randint(1, 3000) if kind == "timer" else other["name"])]


def term(value):
    """Write a value as an Erlang term."""
    if isinstance(value, dict):
        return "#{" + ",".join(f"{key}=>{term(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return ("[%s]" if isinstance(value, list) else "{%s}") % ",".join(map(term, value))
    return str(value).lower()
