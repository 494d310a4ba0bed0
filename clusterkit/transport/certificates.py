"""Which node names a certificate may use.

A certificate is valid for each of its DNS names. It is also valid for the workers of a group on the machine that a DNS
name refers to: in ring ``shop``, a certificate for ``web1.example`` covers shop-web1-1, shop-web1-2 and so on. The
group must be the ring, because otherwise a machine ``db`` could pose as the machine ``web-db`` of group ``shop`` by
naming its group ``shop-web``.

The workers of a group on a single machine are called shop-1, shop-2 and so on. They need a certificate for this
machine, or the same one as the node that checks them.
"""

from clusterkit.core.worker_names import is_worker_name
from clusterkit.transport.own_address import host_name


def covers(names: frozenset[str], name: str, ring: str, own: frozenset[str] = frozenset()) -> bool:
    """Return whether a certificate with the DNS ``names`` is valid for a node. ``own`` are the checking side's names.

    >>> [covers(frozenset({"web1.example"}), name, "shop") for name in ("shop-web1-3", "shop-web2-3", "shop-web1-2-3")]
    [True, False, False]
    """
    if name in names or not ring:
        return name in names
    machines = {machine for dns_name in names if (machine := dns_name.partition(".")[0])}
    if is_worker_name(name, ring, ""):
        return host_name().partition(".")[0] in machines or (bool(names) and names == own)
    return any(is_worker_name(name, ring, machine) for machine in machines)
