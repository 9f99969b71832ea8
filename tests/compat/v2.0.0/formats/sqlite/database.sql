BEGIN TRANSACTION;
CREATE TABLE fans (
	song INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	PRIMARY KEY (song, user_id), 
	FOREIGN KEY(song) REFERENCES songs (id)
);
INSERT INTO "fans" VALUES(1,1);
INSERT INTO "fans" VALUES(1,4);
CREATE TABLE fencepost_fence (
	scope VARCHAR(255) NOT NULL, 
	epoch BIGINT NOT NULL, 
	fence BIGINT NOT NULL, 
	shards INTEGER NOT NULL, 
	PRIMARY KEY (scope)
);
INSERT INTO "fencepost_fence" VALUES('likes:fp:fans',0,0,1);
INSERT INTO "fencepost_fence" VALUES('likes:fp:fans:000',1000001,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:fp:votes',0,0,1);
INSERT INTO "fencepost_fence" VALUES('likes:fp:votes:000',1000001,0,0);
CREATE TABLE fencepost_lease (
	scope VARCHAR(255) NOT NULL, 
	holder VARCHAR(32) NOT NULL, 
	address VARCHAR(255) NOT NULL, 
	server VARCHAR(255) NOT NULL, 
	database_id VARCHAR(16) NOT NULL, 
	renewed_ms BIGINT NOT NULL, 
	expires_ms BIGINT NOT NULL, 
	PRIMARY KEY (scope, holder)
);
INSERT INTO "fencepost_lease" VALUES('likes:fp:fans','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:fans','96794b182f96168c6bee2dc7394829f9','unix:///tmp/tmpwwg8ddvf/server/socket on vm','385faa92e94a405d324683de5f07f919eae6b12d:f20cdc32874d1bfae1cd4a17f9c805bda2c87dbc/0','1582a442934fa7b9',1799435563743,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:votes','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:votes','f87aa9b06b1b39f727e35f88477f59ad','unix:///tmp/tmpwwg8ddvf/server/socket on vm','385faa92e94a405d324683de5f07f919eae6b12d:f20cdc32874d1bfae1cd4a17f9c805bda2c87dbc/0','1582a442934fa7b9',1799435563936,0);
CREATE TABLE fencepost_like_poison (
	scope VARCHAR(255) NOT NULL, 
	item VARCHAR(255) NOT NULL, 
	member VARCHAR(255) NOT NULL, 
	liked BOOLEAN NOT NULL, 
	epoch BIGINT NOT NULL, 
	seq BIGINT NOT NULL, 
	reason VARCHAR(300) NOT NULL, 
	at_us BIGINT NOT NULL, 
	PRIMARY KEY (scope, item, member)
);
CREATE TABLE fencepost_like_version (
	scope VARCHAR(255) NOT NULL, 
	item VARCHAR(255) NOT NULL, 
	epoch BIGINT NOT NULL, 
	seq BIGINT NOT NULL, 
	PRIMARY KEY (scope, item)
);
CREATE TABLE fencepost_reaction_poison (
	scope VARCHAR(255) NOT NULL, 
	item VARCHAR(255) NOT NULL, 
	member VARCHAR(255) NOT NULL, 
	reaction TEXT NOT NULL, 
	epoch BIGINT NOT NULL, 
	seq BIGINT NOT NULL, 
	reason VARCHAR(300) NOT NULL, 
	at_us BIGINT NOT NULL, 
	PRIMARY KEY (scope, item, member)
);
CREATE TABLE fencepost_saved (
	scope VARCHAR(255) NOT NULL, 
	"key" VARCHAR(255) NOT NULL, 
	version BIGINT NOT NULL, 
	PRIMARY KEY (scope, "key")
);
CREATE TABLE fencepost_version_fence (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_fence_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_fence" VALUES('0001');
CREATE TABLE fencepost_version_gate (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_gate_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_gate" VALUES('0001');
CREATE TABLE fencepost_version_likes (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_likes_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_likes" VALUES('0001');
CREATE TABLE fencepost_version_reactions (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_reactions_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_reactions" VALUES('0001');
CREATE TABLE log (
	line VARCHAR(20)
);
INSERT INTO "log" VALUES('written');
CREATE TABLE songs (
	id INTEGER NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "songs" VALUES(1);
CREATE TABLE votes (
	song INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	kind INTEGER NOT NULL, 
	PRIMARY KEY (song, user_id), 
	FOREIGN KEY(song) REFERENCES songs (id)
);
INSERT INTO "votes" VALUES(1,1,1);
INSERT INTO "votes" VALUES(1,4,1);
COMMIT;
