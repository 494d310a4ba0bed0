SELECT pg_catalog.set_config('search_path', '', false);
CREATE FUNCTION public.clusterkit_commit(attempt bytea, valid_until double precision, guard_keys bytea[], guard_versions bytea[], new_keys bytea[], new_values bytea[], requests bytea[], expiries double precision[], are_expired boolean[], are_kept boolean[], deleted_keys bytea[]) RETURNS boolean
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET lock_timeout TO '2s'
    AS $$
DECLARE
    newest bigint;
    locked_at float8;
BEGIN
    LOCK TABLE clusterkit_meta IN EXCLUSIVE MODE;  -- until the commit; it does not block readers or pg_dump
    locked_at := date_part('epoch', clock_timestamp());
    IF cardinality(guard_keys) > 0 THEN
        IF locked_at >= valid_until OR EXISTS (SELECT FROM clusterkit_request WHERE id = attempt) OR EXISTS (
            SELECT FROM unnest(guard_keys, guard_versions) AS guard (key, version)
            LEFT JOIN clusterkit_entry AS entry ON entry.key = guard.key
            WHERE CASE guard.version WHEN '' THEN entry.key IS NULL ELSE entry.version IS DISTINCT FROM guard.version END
        ) THEN
            RETURN false;
        END IF;
    END IF;
    SELECT coalesce(max(stamp), 0) INTO newest FROM clusterkit_change;
    -- A request that was applied before violates the unique index, which rolls everything back.
    INSERT INTO clusterkit_request SELECT newest + generate_subscripts(requests, 1), unnest(requests);
    INSERT INTO clusterkit_change SELECT newest + generate_subscripts(requests, 1), locked_at,
        unnest(new_keys), unnest(requests), unnest(are_expired), unnest(new_values);
    INSERT INTO clusterkit_entry SELECT key, request, expires, value FROM (
        SELECT unnest(new_keys), unnest(requests), unnest(expiries), unnest(new_values), unnest(are_kept)
    ) AS batch (key, request, expires, value, is_kept) WHERE is_kept
    ON CONFLICT (key) DO UPDATE SET version = excluded.version, expires = excluded.expires, value = excluded.value;
    IF cardinality(deleted_keys) > 0 THEN
        DELETE FROM clusterkit_entry WHERE key = ANY(deleted_keys);
    END IF;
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
INSERT INTO public.clusterkit_change VALUES (1, 1798232708.693283, '\x006361727473007265706f7274', '\xa3740f8e3b9658be0000000000022f37', false, '\x37');
INSERT INTO public.clusterkit_change VALUES (2, 1798232708.714118, '\x636172747300616461', '\xa3740f8e3b9658be000000000001', false, '\x81a5706561727302');
INSERT INTO public.clusterkit_change VALUES (3, 1798232708.726274, '\x636172747300626f62', '\xa3740f8e3b9658be000000000005', false, '\xc40200ff');
INSERT INTO public.clusterkit_change VALUES (4, 1798232708.740364, '\x00007273657373696f6e2f73686f702d312f38663534623264353662303437653034', '\xa3740f8e3b9658be000000000007', false, '\x0000000000000001cb4024000000000000');
INSERT INTO public.clusterkit_change VALUES (5, 1798232708.751012, '\x0000726c6f636b2f73686f702f6d6967726174696f6e', '\xa3740f8e3b9658be000000000009', false, '\x0000000000000001940101919401b773686f702d312f3866353462326435366230343765303401cb41dacbb6a12fd10cc0');
INSERT INTO public.clusterkit_change VALUES (6, 1798232708.759968, '\x0000726c6f636b2f73686f702f6d6967726174696f6e', '\xa3740f8e3b9658be00000000000b', false, '\x000000000000000294010190cb41dacbb6a1301f8f');
INSERT INTO public.clusterkit_change VALUES (7, 1798232708.782879, '\x0000726c6f636b2f73686f702f7265706f7274', '\xa3740f8e3b9658be00000000000d', false, '\x0000000000000001940101919401b773686f702d312f3866353462326435366230343765303402cb41dacbb6a131ffeac0');
INSERT INTO public.clusterkit_change VALUES (8, 1798232708.792766, '\x0000726c6f636b2f73686f702f7265706f7274', '\xa3740f8e3b9658be00000000000f', false, '\x0000000000000002');
INSERT INTO public.clusterkit_change VALUES (9, 1798232708.814779, '\x00007273657373696f6e2f73686f702d312f38663534623264353662303437653034', '\xa3740f8e3b9658be000000000011', false, '\x0000000000000002');
INSERT INTO public.clusterkit_entry VALUES ('\x006361727473007265706f7274', '\xa3740f8e3b9658be0000000000022f37', NULL, '\x37');
INSERT INTO public.clusterkit_entry VALUES ('\x636172747300616461', '\xa3740f8e3b9658be000000000001', NULL, '\x81a5706561727302');
INSERT INTO public.clusterkit_entry VALUES ('\x636172747300626f62', '\xa3740f8e3b9658be000000000005', 11798232708.723455, '\xc40200ff');
INSERT INTO public.clusterkit_entry VALUES ('\x0000726c6f636b2f73686f702f6d6967726174696f6e', '\xa3740f8e3b9658be00000000000b', NULL, '\x000000000000000294010190cb41dacbb6a1301f8f');
INSERT INTO public.clusterkit_entry VALUES ('\x0000726c6f636b2f73686f702f7265706f7274', '\xa3740f8e3b9658be00000000000f', 1798236308.789117, '\x0000000000000002');
INSERT INTO public.clusterkit_entry VALUES ('\x00007273657373696f6e2f73686f702d312f38663534623264353662303437653034', '\xa3740f8e3b9658be000000000011', 1798236308.814015, '\x0000000000000002');
INSERT INTO public.clusterkit_meta VALUES (1, 'ef5261a3-8c53-4667-b0a0-043c84b2e037');
INSERT INTO public.clusterkit_request VALUES (1, '\xa3740f8e3b9658be0000000000022f37');
INSERT INTO public.clusterkit_request VALUES (2, '\xa3740f8e3b9658be000000000001');
INSERT INTO public.clusterkit_request VALUES (3, '\xa3740f8e3b9658be000000000005');
INSERT INTO public.clusterkit_request VALUES (4, '\xa3740f8e3b9658be000000000007');
INSERT INTO public.clusterkit_request VALUES (5, '\xa3740f8e3b9658be000000000009');
INSERT INTO public.clusterkit_request VALUES (6, '\xa3740f8e3b9658be00000000000b');
INSERT INTO public.clusterkit_request VALUES (7, '\xa3740f8e3b9658be00000000000d');
INSERT INTO public.clusterkit_request VALUES (8, '\xa3740f8e3b9658be00000000000f');
INSERT INTO public.clusterkit_request VALUES (9, '\xa3740f8e3b9658be000000000011');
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
