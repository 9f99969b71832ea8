CREATE TABLE public.activities (
    id bigint NOT NULL,
    title character varying(200) NOT NULL,
    place character varying(200) NOT NULL,
    starts_at timestamp with time zone NOT NULL,
    capacity integer NOT NULL,
    created_at timestamp with time zone NOT NULL,
    like_count integer DEFAULT 0 NOT NULL,
    remind_at timestamp with time zone,
    organiser character varying(64)
);
CREATE SEQUENCE public.activities_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.activities_id_seq OWNED BY public.activities.id;
CREATE TABLE public.activities_likes (
    activity_id bigint NOT NULL,
    user_id character varying(64) NOT NULL,
    liked_at timestamp with time zone DEFAULT now() NOT NULL
);
CREATE TABLE public.campus_notices (
    activity_id bigint NOT NULL,
    user_id character varying(64) NOT NULL,
    starts_at timestamp with time zone NOT NULL,
    sent_at timestamp with time zone NOT NULL
);
CREATE TABLE public.campus_once (
    name character varying(40) NOT NULL
);
CREATE TABLE public.campus_runs (
    duty character varying(40) NOT NULL,
    period timestamp with time zone NOT NULL,
    fence bigint NOT NULL,
    leader character varying(200) NOT NULL,
    made_at timestamp with time zone NOT NULL,
    result text NOT NULL
);
CREATE TABLE public.campus_seats (
    activity_id bigint NOT NULL,
    user_id character varying(64) NOT NULL,
    state character varying(8) NOT NULL,
    hold character varying(16) NOT NULL,
    until timestamp with time zone
);
CREATE TABLE public.campus_user_reminders (
    activity_id bigint NOT NULL,
    user_id character varying(64) NOT NULL,
    zone character varying(64) NOT NULL,
    days integer NOT NULL,
    at character varying(5) NOT NULL
);
CREATE TABLE public.fencepost_done (
    key character varying(255) NOT NULL,
    result text,
    at timestamp with time zone DEFAULT now() NOT NULL
);
CREATE TABLE public.fencepost_fence (
    scope character varying(255) NOT NULL,
    epoch bigint NOT NULL,
    fence bigint NOT NULL,
    shards integer NOT NULL
);
CREATE TABLE public.fencepost_gate (
    scope character varying(255) NOT NULL,
    fence bigint NOT NULL,
    token character varying(64) NOT NULL
);
CREATE TABLE public.fencepost_like_poison (
    scope character varying(255) NOT NULL,
    item character varying(255) NOT NULL,
    member character varying(255) NOT NULL,
    liked boolean NOT NULL,
    epoch bigint NOT NULL,
    seq bigint NOT NULL,
    reason character varying(300) NOT NULL,
    at_us bigint NOT NULL
);
CREATE TABLE public.fencepost_like_version (
    scope character varying(255) NOT NULL,
    item character varying(255) NOT NULL,
    epoch bigint NOT NULL,
    seq bigint NOT NULL
);
CREATE TABLE public.fencepost_outbox (
    number bigint NOT NULL,
    id character varying(255) NOT NULL,
    namespace text NOT NULL,
    queue character varying(255) NOT NULL,
    task character varying(255) NOT NULL,
    due character varying(40) NOT NULL,
    moves boolean NOT NULL,
    record bytea NOT NULL,
    at_ms bigint NOT NULL,
    destination character varying(32) DEFAULT ''::character varying NOT NULL
);
CREATE SEQUENCE public.fencepost_outbox_number_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.fencepost_outbox_number_seq OWNED BY public.fencepost_outbox.number;
CREATE TABLE public.fencepost_saved (
    scope character varying(255) NOT NULL,
    key character varying(255) NOT NULL,
    version bigint NOT NULL
);
CREATE TABLE public.fencepost_version_campus (
    version_num character varying(32) NOT NULL
);
CREATE TABLE public.fencepost_version_fence (
    version_num character varying(32) NOT NULL
);
CREATE TABLE public.fencepost_version_gate (
    version_num character varying(32) NOT NULL
);
CREATE TABLE public.fencepost_version_guards (
    version_num character varying(32) NOT NULL
);
CREATE TABLE public.fencepost_version_likes (
    version_num character varying(32) NOT NULL
);
CREATE TABLE public.fencepost_version_outbox (
    version_num character varying(32) NOT NULL
);
ALTER TABLE ONLY public.activities ALTER COLUMN id SET DEFAULT nextval('public.activities_id_seq'::regclass);
ALTER TABLE ONLY public.fencepost_outbox ALTER COLUMN number SET DEFAULT nextval('public.fencepost_outbox_number_seq'::regclass);
INSERT INTO public.activities VALUES (3, 'Café 3', 'Hall', '2150-01-01 10:00:00+00', 2, '2026-12-25 13:19:04+00', 0, NULL, NULL);
INSERT INTO public.activities VALUES (1, 'Café 1', 'Hall', '2150-01-01 10:00:00+00', 2, '2026-12-25 13:19:04+00', 3, NULL, NULL);
INSERT INTO public.activities VALUES (2, 'Café 2', 'Hall', '2150-01-01 10:00:00+00', 2, '2026-12-25 13:19:04+00', 1, NULL, NULL);
INSERT INTO public.activities_likes VALUES (1, 'ann', '2026-12-25 13:19:04.810683+00');
INSERT INTO public.activities_likes VALUES (1, 'Ann', '2026-12-25 13:19:04.818861+00');
INSERT INTO public.activities_likes VALUES (1, 'Zoë {李}:#', '2026-12-25 13:19:04.826356+00');
INSERT INTO public.activities_likes VALUES (2, 'ann', '2026-12-25 13:19:04.83824+00');
INSERT INTO public.campus_seats VALUES (1, 'ann', 'taken', 'fc2295b2cebdddfe', NULL);
INSERT INTO public.fencepost_done VALUES ('paid', 'receipt', '2026-12-25 13:19:04.904269+00');
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities', 0, 0, 16);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:000', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:001', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:002', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:003', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:004', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:005', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:006', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:008', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:009', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:010', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:011', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:012', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:014', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:015', 1, 0, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:007', 1, 4, 0);
INSERT INTO public.fencepost_fence VALUES ('likes:campus:activities:013', 1, 2, 0);
INSERT INTO public.fencepost_fence VALUES ('fp:cache:stock', 0, 0, 1);
INSERT INTO public.fencepost_fence VALUES ('fp:cache:stock/0', 62515145, 1, 0);
INSERT INTO public.fencepost_gate VALUES ('ledger', 4503599627370496, 'wqmDi6xwedj80jeuobnqDw');
INSERT INTO public.fencepost_like_version VALUES ('likes:campus:activities:007', '1', 1, 3);
INSERT INTO public.fencepost_like_version VALUES ('likes:campus:activities:013', '2', 1, 1);
INSERT INTO public.fencepost_outbox VALUES (1, 'o_qVvrb1UNBq00000000', 'campus', 'desk', 'release', '+600000', false, '\x31203530303020352033202d202d20300a92a772656c656173659301a3616e6eb066633232393562326365626464646665', 1798204744865, '8aea5dd12bb8b1677d075278fa667e47');
INSERT INTO public.fencepost_outbox VALUES (2, 'mCgjcZ7SS58Z00000005', 'fp', 'mail', 'send', '+0', false, '\x3120323030303020352033202d202d203630303030300a92a473656e6492a66f7574626f7882a66e756d62657207a6706c61636564d6ff69a77600', 1798204744905, '0689e5e9981aa97e520a84f08d4d3a5a');
INSERT INTO public.fencepost_saved VALUES ('fp:cache:stock/0', 'tea', 268500503279697921);
INSERT INTO public.fencepost_version_campus VALUES ('0003');
INSERT INTO public.fencepost_version_fence VALUES ('0001');
INSERT INTO public.fencepost_version_gate VALUES ('0001');
INSERT INTO public.fencepost_version_guards VALUES ('0001');
INSERT INTO public.fencepost_version_likes VALUES ('0001');
INSERT INTO public.fencepost_version_outbox VALUES ('0002');
SELECT pg_catalog.setval('public.activities_id_seq', 4, true);
SELECT pg_catalog.setval('public.fencepost_outbox_number_seq', 2, true);
ALTER TABLE ONLY public.activities_likes
    ADD CONSTRAINT activities_likes_pkey PRIMARY KEY (activity_id, user_id);
ALTER TABLE ONLY public.activities
    ADD CONSTRAINT activities_pkey PRIMARY KEY (id);
ALTER TABLE ONLY public.campus_notices
    ADD CONSTRAINT campus_notices_pkey PRIMARY KEY (activity_id, user_id, starts_at);
ALTER TABLE ONLY public.campus_once
    ADD CONSTRAINT campus_once_pkey PRIMARY KEY (name);
ALTER TABLE ONLY public.campus_runs
    ADD CONSTRAINT campus_runs_pkey PRIMARY KEY (duty, period);
ALTER TABLE ONLY public.campus_seats
    ADD CONSTRAINT campus_seats_pkey PRIMARY KEY (activity_id, user_id);
ALTER TABLE ONLY public.campus_user_reminders
    ADD CONSTRAINT campus_user_reminders_pkey PRIMARY KEY (activity_id, user_id);
ALTER TABLE ONLY public.fencepost_done
    ADD CONSTRAINT fencepost_done_pkey PRIMARY KEY (key);
ALTER TABLE ONLY public.fencepost_fence
    ADD CONSTRAINT fencepost_fence_pkey PRIMARY KEY (scope);
ALTER TABLE ONLY public.fencepost_gate
    ADD CONSTRAINT fencepost_gate_pkey PRIMARY KEY (scope);
ALTER TABLE ONLY public.fencepost_like_poison
    ADD CONSTRAINT fencepost_like_poison_pkey PRIMARY KEY (scope, item, member);
ALTER TABLE ONLY public.fencepost_like_version
    ADD CONSTRAINT fencepost_like_version_pkey PRIMARY KEY (scope, item);
ALTER TABLE ONLY public.fencepost_outbox
    ADD CONSTRAINT fencepost_outbox_pkey PRIMARY KEY (number);
ALTER TABLE ONLY public.fencepost_saved
    ADD CONSTRAINT fencepost_saved_pkey PRIMARY KEY (scope, key);
ALTER TABLE ONLY public.fencepost_version_campus
    ADD CONSTRAINT fencepost_version_campus_pkc PRIMARY KEY (version_num);
ALTER TABLE ONLY public.fencepost_version_fence
    ADD CONSTRAINT fencepost_version_fence_pkc PRIMARY KEY (version_num);
ALTER TABLE ONLY public.fencepost_version_gate
    ADD CONSTRAINT fencepost_version_gate_pkc PRIMARY KEY (version_num);
ALTER TABLE ONLY public.fencepost_version_guards
    ADD CONSTRAINT fencepost_version_guards_pkc PRIMARY KEY (version_num);
ALTER TABLE ONLY public.fencepost_version_likes
    ADD CONSTRAINT fencepost_version_likes_pkc PRIMARY KEY (version_num);
ALTER TABLE ONLY public.fencepost_version_outbox
    ADD CONSTRAINT fencepost_version_outbox_pkc PRIMARY KEY (version_num);
CREATE INDEX ix_activities_by_start ON public.activities USING btree (starts_at, id);
CREATE INDEX ix_activities_likes_by_activity ON public.activities_likes USING btree (activity_id, liked_at, user_id);
CREATE INDEX ix_activities_likes_by_user ON public.activities_likes USING btree (user_id, liked_at, activity_id);
CREATE INDEX ix_activities_remind_at ON public.activities USING btree (remind_at);
CREATE INDEX ix_campus_notices_by_user ON public.campus_notices USING btree (user_id, sent_at, activity_id);
CREATE INDEX ix_campus_seats_until ON public.campus_seats USING btree (until);
CREATE INDEX ix_campus_seats_user_id ON public.campus_seats USING btree (user_id);
CREATE INDEX ix_campus_user_reminders_user_id ON public.campus_user_reminders USING btree (user_id);
CREATE INDEX ix_fencepost_done_at ON public.fencepost_done USING btree (at);
ALTER TABLE ONLY public.activities_likes
    ADD CONSTRAINT activities_likes_activity_id_fkey FOREIGN KEY (activity_id) REFERENCES public.activities(id) ON DELETE CASCADE;
ALTER TABLE ONLY public.campus_notices
    ADD CONSTRAINT campus_notices_activity_id_fkey FOREIGN KEY (activity_id) REFERENCES public.activities(id) ON DELETE CASCADE;
ALTER TABLE ONLY public.campus_seats
    ADD CONSTRAINT campus_seats_activity_id_fkey FOREIGN KEY (activity_id) REFERENCES public.activities(id) ON DELETE CASCADE;
ALTER TABLE ONLY public.campus_user_reminders
    ADD CONSTRAINT campus_user_reminders_activity_id_fkey FOREIGN KEY (activity_id) REFERENCES public.activities(id) ON DELETE CASCADE;
