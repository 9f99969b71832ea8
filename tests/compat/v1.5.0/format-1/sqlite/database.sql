BEGIN TRANSACTION;
CREATE TABLE fencepost_fence (
	scope VARCHAR(255) NOT NULL, 
	epoch BIGINT NOT NULL, 
	fence BIGINT NOT NULL, 
	shards INTEGER NOT NULL, 
	PRIMARY KEY (scope)
);
INSERT INTO "fencepost_fence" VALUES('likes:fp:posts',0,0,2);
INSERT INTO "fencepost_fence" VALUES('likes:fp:posts:000',2000001,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:fp:posts:001',2000001,1,0);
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
INSERT INTO "fencepost_lease" VALUES('likes:fp:posts','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:posts','6436f44a69db8dd15c62a43bb931de2c','unix:///tmp/tmpckyhfdy2/server/socket on vm','dddc70a14729fbb5e0bee4a97d3a88ed095d31cd:ef7b51f05e6082fd68c81665946343680dcb9a08/0','1d106ad7fad6f74d',1799154370432,0);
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
INSERT INTO "fencepost_like_poison" VALUES('likes:fp:posts','3','9',1,2000001,1,'no',1799154370493389);
CREATE TABLE fencepost_like_version (
	scope VARCHAR(255) NOT NULL, 
	item VARCHAR(255) NOT NULL, 
	epoch BIGINT NOT NULL, 
	seq BIGINT NOT NULL, 
	PRIMARY KEY (scope, item)
);
INSERT INTO "fencepost_like_version" VALUES('likes:fp:posts:001','3',2000001,1);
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
CREATE TABLE hearts (
	post INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	PRIMARY KEY (post, user_id), 
	FOREIGN KEY(post) REFERENCES posts (id)
);
INSERT INTO "hearts" VALUES(1,1);
INSERT INTO "hearts" VALUES(1,2);
INSERT INTO "hearts" VALUES(2,1);
INSERT INTO "hearts" VALUES(3,1);
CREATE TABLE posts (
	id INTEGER NOT NULL, 
	hearts INTEGER NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "posts" VALUES(1,2);
INSERT INTO "posts" VALUES(2,1);
INSERT INTO "posts" VALUES(3,1);
INSERT INTO "posts" VALUES(4,0);
INSERT INTO "posts" VALUES(5,0);
COMMIT;
