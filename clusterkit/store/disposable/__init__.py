"""Data that may be lost, for the Django cache and the rate limits: no syncs, no change log, and always a size limit.

Read `table` first, which says what each place has to provide, and `store`, which is what the back ends use. The places
are `sqlite`, `postgres`, and `ring` for members without a database. A client asks a member: see
`clusterkit.client.disposable`. Nothing here is part of the public interface.
"""
