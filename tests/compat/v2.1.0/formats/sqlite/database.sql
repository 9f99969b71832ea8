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
INSERT INTO "fencepost_fence" VALUES('likes:fp:fans:000',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:fp:votes',0,0,1);
INSERT INTO "fencepost_fence" VALUES('likes:fp:votes:000',1,0,0);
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
INSERT INTO "fencepost_lease" VALUES('likes:fp:fans','965bf8ab56433de0887a8d201250abd4','unix:///tmp/tmp3mr36ohh/server/socket on vm','10636d88d570f0953cae5846b468221e33997614:d59d963de94baafe088efb8143997898acdee95c/0','a6580ca6e2c5a1c9',1799573881290,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:votes','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:votes','46a4fb3a13fdf094aa7da28ab0deddd1','unix:///tmp/tmp3mr36ohh/server/socket on vm','10636d88d570f0953cae5846b468221e33997614:d59d963de94baafe088efb8143997898acdee95c/0','a6580ca6e2c5a1c9',1799573881332,0);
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
