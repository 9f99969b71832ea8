BEGIN TRANSACTION;
CREATE TABLE activities (
	id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, 
	title VARCHAR(200) NOT NULL, 
	place VARCHAR(200) NOT NULL, 
	starts_at DATETIME NOT NULL, 
	capacity INTEGER NOT NULL, 
	created_at DATETIME NOT NULL, 
	like_count INTEGER DEFAULT '0' NOT NULL
, remind_at DATETIME, organiser VARCHAR(64));
INSERT INTO "activities" VALUES(1,'Café 1','Hall','2150-01-01 10:00:00.000000',2,'2026-12-25 13:19:00.000000',3,NULL,NULL);
INSERT INTO "activities" VALUES(2,'Café 2','Hall','2150-01-01 10:00:00.000000',2,'2026-12-25 13:19:00.000000',1,NULL,NULL);
INSERT INTO "activities" VALUES(3,'Café 3','Hall','2150-01-01 10:00:00.000000',2,'2026-12-25 13:19:00.000000',0,NULL,NULL);
CREATE TABLE activities_likes (
	activity_id INTEGER NOT NULL, 
	user_id VARCHAR(64) NOT NULL, 
	liked_at DATETIME DEFAULT CURRENT_TIMESTAMP NOT NULL, 
	PRIMARY KEY (activity_id, user_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
INSERT INTO "activities_likes" VALUES(1,'ann','2026-12-25 13:19:00.654006');
INSERT INTO "activities_likes" VALUES(1,'Ann','2026-12-25 13:19:00.664474');
INSERT INTO "activities_likes" VALUES(1,'Zoë {李}:#','2026-12-25 13:19:00.670947');
INSERT INTO "activities_likes" VALUES(2,'ann','2026-12-25 13:19:00.685720');
CREATE TABLE campus_notices (
	activity_id INTEGER NOT NULL, 
	user_id VARCHAR(64) NOT NULL, 
	starts_at DATETIME NOT NULL, 
	sent_at DATETIME NOT NULL, 
	PRIMARY KEY (activity_id, user_id, starts_at), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
CREATE TABLE campus_once (
	name VARCHAR(40) NOT NULL, 
	PRIMARY KEY (name)
);
CREATE TABLE campus_runs (
	duty VARCHAR(40) NOT NULL, 
	period DATETIME NOT NULL, 
	fence BIGINT NOT NULL, 
	leader VARCHAR(200) NOT NULL, 
	made_at DATETIME NOT NULL, 
	result TEXT NOT NULL, 
	PRIMARY KEY (duty, period)
);
CREATE TABLE campus_seats (
	activity_id INTEGER NOT NULL, 
	user_id VARCHAR(64) NOT NULL, 
	state VARCHAR(8) NOT NULL, 
	hold VARCHAR(16) NOT NULL, 
	until DATETIME, 
	PRIMARY KEY (activity_id, user_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
INSERT INTO "campus_seats" VALUES(1,'ann','taken','0ab7ff1fd648a88d',NULL);
CREATE TABLE campus_user_reminders (
	activity_id INTEGER NOT NULL, 
	user_id VARCHAR(64) NOT NULL, 
	zone VARCHAR(64) NOT NULL, 
	days INTEGER NOT NULL, 
	at VARCHAR(5) NOT NULL, 
	PRIMARY KEY (activity_id, user_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
CREATE TABLE fencepost_done (
	"key" VARCHAR(255) NOT NULL, 
	result TEXT, 
	at DATETIME DEFAULT CURRENT_TIMESTAMP NOT NULL, 
	PRIMARY KEY ("key")
);
INSERT INTO "fencepost_done" VALUES('paid','receipt','2026-12-25 13:19:00');
CREATE TABLE fencepost_fence (
	scope VARCHAR(255) NOT NULL, 
	epoch BIGINT NOT NULL, 
	fence BIGINT NOT NULL, 
	shards INTEGER NOT NULL, 
	PRIMARY KEY (scope)
);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities',0,0,16);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:000',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:001',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:002',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:003',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:004',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:005',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:006',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:007',1,4,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:008',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:009',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:010',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:011',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:012',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:013',1,2,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:014',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:015',1,0,0);
INSERT INTO "fencepost_fence" VALUES('fp:cache:stock',0,0,1);
INSERT INTO "fencepost_fence" VALUES('fp:cache:stock/0',62515141,1,0);
CREATE TABLE fencepost_gate (
	scope VARCHAR(255) NOT NULL, 
	fence BIGINT NOT NULL, 
	token VARCHAR(64) NOT NULL, 
	PRIMARY KEY (scope)
);
INSERT INTO "fencepost_gate" VALUES('ledger',4503599627370496,'uH4nUsQDtGcI0ghcUiVa-g');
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
INSERT INTO "fencepost_like_version" VALUES('likes:campus:activities:007','1',1,3);
INSERT INTO "fencepost_like_version" VALUES('likes:campus:activities:013','2',1,1);
CREATE TABLE "fencepost_outbox" (
	number INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, 
	id VARCHAR(255) NOT NULL, 
	namespace TEXT NOT NULL, 
	queue VARCHAR(255) NOT NULL, 
	task VARCHAR(255) NOT NULL, 
	due VARCHAR(40) NOT NULL, 
	moves BOOLEAN NOT NULL, 
	record BLOB NOT NULL, 
	at_ms BIGINT NOT NULL
, destination VARCHAR(32) DEFAULT '' NOT NULL);
INSERT INTO "fencepost_outbox" VALUES(1,'aIlEDp_MVo_Y00000000','campus','desk','release','+600000',0,X'31203530303020352033202D202D20300A92A772656C656173659301A3616E6EB030616237666631666436343861383864',1798204740728,'3d1f6bd923c8245289088ff567550f32');
INSERT INTO "fencepost_outbox" VALUES(2,'mCgjcZ7SS58Z00000002','fp','mail','send','+0',0,X'3120323030303020352033202D202D203630303030300A92A473656E6492A66F7574626F7882A66E756D62657207A6706C61636564D6FF69A77600',1798204740792,'b055a842bc39c71f1ecedfb6193a32ee');
CREATE TABLE fencepost_saved (
	scope VARCHAR(255) NOT NULL, 
	"key" VARCHAR(255) NOT NULL, 
	version BIGINT NOT NULL, 
	PRIMARY KEY (scope, "key")
);
INSERT INTO "fencepost_saved" VALUES('fp:cache:stock/0','tea',268500486099828737);
CREATE TABLE fencepost_version_campus (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_campus_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_campus" VALUES('0003');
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
CREATE TABLE fencepost_version_guards (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_guards_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_guards" VALUES('0001');
CREATE TABLE fencepost_version_likes (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_likes_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_likes" VALUES('0001');
CREATE TABLE fencepost_version_outbox (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_outbox_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_outbox" VALUES('0002');
CREATE INDEX ix_campus_user_reminders_user_id ON campus_user_reminders (user_id);
CREATE INDEX ix_activities_remind_at ON activities (remind_at);
CREATE INDEX ix_activities_by_start ON activities (starts_at, id);
CREATE INDEX ix_activities_likes_by_activity ON activities_likes (activity_id, liked_at, user_id);
CREATE INDEX ix_activities_likes_by_user ON activities_likes (user_id, liked_at, activity_id);
CREATE INDEX ix_campus_seats_user_id ON campus_seats (user_id);
CREATE INDEX ix_campus_seats_until ON campus_seats (until);
CREATE INDEX ix_campus_notices_by_user ON campus_notices (user_id, sent_at, activity_id);
CREATE INDEX ix_fencepost_done_at ON fencepost_done (at);
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('fencepost_outbox',2);
INSERT INTO "sqlite_sequence" VALUES('activities',4);
COMMIT;
