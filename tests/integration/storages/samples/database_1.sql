SELECT pg_catalog.set_config('search_path', '', false);
CREATE FUNCTION public.clusterkit_commit(attempt bytea, valid_until double precision, guard_keys bytea[], guard_versions bytea[], new_keys bytea[], new_values bytea[], requests bytea[], expiries double precision[], are_expired boolean[]) RETURNS boolean
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    newest bigint;
    locked_at float8;
BEGIN
    LOCK TABLE clusterkit_meta IN EXCLUSIVE MODE;  -- until the commit; it does not block readers or pg_dump
    locked_at := date_part('epoch', clock_timestamp());
    IF locked_at >= valid_until OR EXISTS (SELECT FROM clusterkit_request WHERE id = ANY(requests || attempt)) OR EXISTS (
        SELECT FROM unnest(guard_keys, guard_versions) AS guard (key, version)
        LEFT JOIN clusterkit_entry AS entry ON entry.key = guard.key
        WHERE CASE guard.version WHEN '' THEN entry.key IS NULL ELSE entry.version IS DISTINCT FROM guard.version END
    ) THEN
        RETURN false;
    END IF;
    SELECT coalesce(max(stamp), 0) INTO newest FROM clusterkit_change;
    WITH batch AS (
        SELECT * FROM unnest(new_keys, new_values, requests, expiries, are_expired)
        WITH ORDINALITY AS batch (key, value, request, expires, expired, place)
    ), logged AS (
        INSERT INTO clusterkit_change SELECT newest + place, locked_at, key, request, expired, value FROM batch
    ), remembered AS (
        INSERT INTO clusterkit_request SELECT newest + place, request FROM batch
    ), latest AS (
        SELECT DISTINCT ON (key) * FROM batch ORDER BY key, place DESC
    ), deleted AS (
        DELETE FROM clusterkit_entry WHERE key = ANY(ARRAY(SELECT key FROM latest WHERE value IS NULL))
    )
    INSERT INTO clusterkit_entry SELECT key, request, expires, value FROM latest WHERE value IS NOT NULL
    ON CONFLICT (key) DO UPDATE SET version = excluded.version, expires = excluded.expires, value = excluded.value;
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN true;
END $$;
CREATE TABLE public.clusterkit_change (
    stamp bigint NOT NULL,
    written double precision NOT NULL,
    key bytea NOT NULL,
    request bytea NOT NULL,
    expired boolean NOT NULL,
    value bytea
);
CREATE TABLE public.clusterkit_entry (
    key bytea NOT NULL,
    version bytea NOT NULL,
    expires double precision,
    value bytea NOT NULL
)
WITH (fillfactor='85');
CREATE TABLE public.clusterkit_meta (
    schema_version integer NOT NULL,
    id text NOT NULL
);
CREATE TABLE public.clusterkit_request (
    stamp bigint NOT NULL,
    id bytea NOT NULL
);
INSERT INTO public.clusterkit_change VALUES (1, 1798231077.259193, '\x006361727473007265706f7274', '\x3fe79e09ee49fc2d0000000000022f37', false, '\x37');
INSERT INTO public.clusterkit_change VALUES (2, 1798231077.261823, '\x636172747300616461', '\x3fe79e09ee49fc2d000000000001', false, '\x81a5706561727302');
INSERT INTO public.clusterkit_change VALUES (3, 1798231077.262999, '\x636172747300626f62', '\x3fe79e09ee49fc2d000000000005', false, '\xc40200ff');
INSERT INTO public.clusterkit_change VALUES (4, 1798231077.265851, '\x00007273657373696f6e2f73686f702d312f64383562393230643063373463613261', '\x3fe79e09ee49fc2d000000000007', false, '\x0000000000000001cb4024000000000000');
INSERT INTO public.clusterkit_change VALUES (5, 1798231077.267271, '\x0000726c6f636b2f73686f702f6d6967726174696f6e', '\x3fe79e09ee49fc2d000000000009', false, '\x0000000000000001940101919401b773686f702d312f6438356239323064306337346361326101cb41dacbb509511230c0');
INSERT INTO public.clusterkit_change VALUES (6, 1798231077.268209, '\x0000726c6f636b2f73686f702f6d6967726174696f6e', '\x3fe79e09ee49fc2d00000000000b', false, '\x000000000000000294010190cb41dacbb509512152');
INSERT INTO public.clusterkit_change VALUES (7, 1798231077.275641, '\x0000726c6f636b2f73686f702f7265706f7274', '\x3fe79e09ee49fc2d00000000000d', false, '\x0000000000000001940101919401b773686f702d312f6438356239323064306337346361326102cb41dacbb509519aaac0');
INSERT INTO public.clusterkit_change VALUES (8, 1798231077.276621, '\x0000726c6f636b2f73686f702f7265706f7274', '\x3fe79e09ee49fc2d00000000000f', false, '\x0000000000000002');
INSERT INTO public.clusterkit_change VALUES (9, 1798231077.278088, '\x00007273657373696f6e2f73686f702d312f64383562393230643063373463613261', '\x3fe79e09ee49fc2d000000000011', false, '\x0000000000000002');
INSERT INTO public.clusterkit_entry VALUES ('\x006361727473007265706f7274', '\x3fe79e09ee49fc2d0000000000022f37', NULL, '\x37');
INSERT INTO public.clusterkit_entry VALUES ('\x636172747300616461', '\x3fe79e09ee49fc2d000000000001', NULL, '\x81a5706561727302');
INSERT INTO public.clusterkit_entry VALUES ('\x636172747300626f62', '\x3fe79e09ee49fc2d000000000005', 11798231077.26243, '\xc40200ff');
INSERT INTO public.clusterkit_entry VALUES ('\x0000726c6f636b2f73686f702f6d6967726174696f6e', '\x3fe79e09ee49fc2d00000000000b', NULL, '\x000000000000000294010190cb41dacbb509512152');
INSERT INTO public.clusterkit_entry VALUES ('\x0000726c6f636b2f73686f702f7265706f7274', '\x3fe79e09ee49fc2d00000000000f', 1798234677.276369, '\x0000000000000002');
INSERT INTO public.clusterkit_entry VALUES ('\x00007273657373696f6e2f73686f702d312f64383562393230643063373463613261', '\x3fe79e09ee49fc2d000000000011', 1798234677.277807, '\x0000000000000002');
INSERT INTO public.clusterkit_meta VALUES (1, '0eb33e0e-751d-47f5-b0b6-cc9203b05298');
INSERT INTO public.clusterkit_request VALUES (1, '\x3fe79e09ee49fc2d0000000000022f37');
INSERT INTO public.clusterkit_request VALUES (2, '\x3fe79e09ee49fc2d000000000001');
INSERT INTO public.clusterkit_request VALUES (3, '\x3fe79e09ee49fc2d000000000005');
INSERT INTO public.clusterkit_request VALUES (4, '\x3fe79e09ee49fc2d000000000007');
INSERT INTO public.clusterkit_request VALUES (5, '\x3fe79e09ee49fc2d000000000009');
INSERT INTO public.clusterkit_request VALUES (6, '\x3fe79e09ee49fc2d00000000000b');
INSERT INTO public.clusterkit_request VALUES (7, '\x3fe79e09ee49fc2d00000000000d');
INSERT INTO public.clusterkit_request VALUES (8, '\x3fe79e09ee49fc2d00000000000f');
INSERT INTO public.clusterkit_request VALUES (9, '\x3fe79e09ee49fc2d000000000011');
ALTER TABLE ONLY public.clusterkit_change
    ADD CONSTRAINT clusterkit_change_pkey PRIMARY KEY (stamp);
ALTER TABLE ONLY public.clusterkit_entry
    ADD CONSTRAINT clusterkit_entry_pkey PRIMARY KEY (key);
ALTER TABLE ONLY public.clusterkit_meta
    ADD CONSTRAINT clusterkit_meta_pkey PRIMARY KEY (schema_version);
ALTER TABLE ONLY public.clusterkit_request
    ADD CONSTRAINT clusterkit_request_id_key UNIQUE (id);
ALTER TABLE ONLY public.clusterkit_request
    ADD CONSTRAINT clusterkit_request_pkey PRIMARY KEY (stamp);
CREATE INDEX clusterkit_entry_expires ON public.clusterkit_entry USING btree (expires) WHERE (expires IS NOT NULL);
