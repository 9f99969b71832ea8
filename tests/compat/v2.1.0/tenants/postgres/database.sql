CREATE SCHEMA acme;
CREATE SCHEMA globex;
CREATE TABLE acme.orders (
    id integer
);
CREATE TABLE globex.orders (
    id integer
);
CREATE TABLE public.fans (
    song integer NOT NULL,
    user_id integer NOT NULL
);
CREATE TABLE public.fencepost_done (
    key character varying(255) NOT NULL,
    result text,
    at timestamp with time zone DEFAULT now() NOT NULL
);
CREATE TABLE public.fencepost_gate (
    scope character varying(255) NOT NULL,
    fence bigint NOT NULL,
    token character varying(64) NOT NULL
);
CREATE TABLE public.fencepost_version_guards (
    version_num character varying(32) NOT NULL
);
CREATE TABLE public.log (
    line character varying(20)
);
CREATE TABLE public.songs (
    id integer NOT NULL
);
CREATE SEQUENCE public.songs_id_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE public.songs_id_seq OWNED BY public.songs.id;
CREATE TABLE public.votes (
    song integer NOT NULL,
    user_id integer NOT NULL,
    kind integer NOT NULL
);
ALTER TABLE ONLY public.songs ALTER COLUMN id SET DEFAULT nextval('public.songs_id_seq'::regclass);
INSERT INTO public.fencepost_done VALUES ('charge:42', 'acme', '2027-01-10 09:38:25.755637+00');
INSERT INTO public.fencepost_done VALUES ('fencepost:in:ca4f34b8ffde070dcf16c1e45dd806ebb44eb62da3f38db15325bf3c7c03e991:1:16433:acme', 'acme', '2027-01-10 09:38:25.755637+00');
INSERT INTO public.fencepost_done VALUES ('fencepost:in:ca4f34b8ffde070dcf16c1e45dd806ebb44eb62da3f38db15325bf3c7c03e991:1:16437:globex', 'globex', '2027-01-10 09:38:25.774708+00');
INSERT INTO public.fencepost_version_guards VALUES ('0001');
SELECT pg_catalog.setval('public.songs_id_seq', 1, false);
ALTER TABLE ONLY public.fans
    ADD CONSTRAINT fans_pkey PRIMARY KEY (song, user_id);
ALTER TABLE ONLY public.fencepost_done
    ADD CONSTRAINT fencepost_done_pkey PRIMARY KEY (key);
ALTER TABLE ONLY public.fencepost_gate
    ADD CONSTRAINT fencepost_gate_pkey PRIMARY KEY (scope);
ALTER TABLE ONLY public.fencepost_version_guards
    ADD CONSTRAINT fencepost_version_guards_pkc PRIMARY KEY (version_num);
ALTER TABLE ONLY public.songs
    ADD CONSTRAINT songs_pkey PRIMARY KEY (id);
ALTER TABLE ONLY public.votes
    ADD CONSTRAINT votes_pkey PRIMARY KEY (song, user_id);
CREATE INDEX ix_fencepost_done_at ON public.fencepost_done USING btree (at);
ALTER TABLE ONLY public.fans
    ADD CONSTRAINT fans_song_fkey FOREIGN KEY (song) REFERENCES public.songs(id);
ALTER TABLE ONLY public.votes
    ADD CONSTRAINT votes_song_fkey FOREIGN KEY (song) REFERENCES public.songs(id);
