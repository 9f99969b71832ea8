-- The tables of every site. Each scenario has its own range of posts.
CREATE TABLE users (id int PRIMARY KEY);
CREATE TABLE posts (
    id int PRIMARY KEY,
    title text NOT NULL,
    like_count int NOT NULL DEFAULT 0,
    tenant text
);
CREATE TABLE likes (
    id serial PRIMARY KEY,
    post_id int NOT NULL REFERENCES posts,
    user_id int NOT NULL REFERENCES users,
    UNIQUE (post_id, user_id)
);
CREATE INDEX ON likes (user_id);
CREATE TABLE notifications (post_id int, user_id int);
CREATE TABLE scores (post_id int PRIMARY KEY, karma int NOT NULL DEFAULT 0);
CREATE TABLE orders (post_id int PRIMARY KEY);
CREATE TABLE credits (post_id int);
CREATE TABLE drafts (post_id int PRIMARY KEY, body text);
CREATE POLICY own ON posts USING (tenant IS NULL OR tenant = current_setting('app.tenant', true));
INSERT INTO users SELECT generate_series(1, 100);
GRANT ALL ON SCHEMA public TO web;
GRANT ALL ON ALL TABLES IN SCHEMA public TO web;
GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO web;
