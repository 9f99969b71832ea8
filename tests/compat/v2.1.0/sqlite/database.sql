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
INSERT INTO "activities" VALUES(1,'Café 1','Hall','2150-01-01 10:00:00.000000',2,'2027-01-10 10:44:32.000000',3,NULL,NULL);
INSERT INTO "activities" VALUES(2,'Café 2','Hall','2150-01-01 10:00:00.000000',2,'2027-01-10 10:44:32.000000',1,NULL,NULL);
INSERT INTO "activities" VALUES(3,'Café 3','Hall','2150-01-01 10:00:00.000000',2,'2027-01-10 10:44:32.000000',0,NULL,NULL);
INSERT INTO "activities" VALUES(5,'Café 5','Roof','2150-01-01 10:00:00.000000',2,'2027-01-10 10:44:32.000000',0,'2150-01-01 00:00:00.000000',NULL);
CREATE TABLE activities_likes (
	activity_id INTEGER NOT NULL, 
	user_id VARCHAR(64) NOT NULL, 
	liked_at DATETIME DEFAULT CURRENT_TIMESTAMP NOT NULL, 
	PRIMARY KEY (activity_id, user_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
INSERT INTO "activities_likes" VALUES(1,'ann','2027-01-10 10:44:32.729626');
INSERT INTO "activities_likes" VALUES(1,'Ann','2027-01-10 10:44:32.747587');
INSERT INTO "activities_likes" VALUES(1,'Zoë {李}:#','2027-01-10 10:44:32.759926');
INSERT INTO "activities_likes" VALUES(2,'ann','2027-01-10 10:44:32.771393');
CREATE TABLE books (
	id INTEGER NOT NULL, 
	stars INTEGER NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "books" VALUES(1,0);
INSERT INTO "books" VALUES(2,1);
INSERT INTO "books" VALUES(3,150);
CREATE TABLE campus_cancellations (
	user_id VARCHAR(64) NOT NULL, 
	activity_id BIGINT NOT NULL, 
	title VARCHAR(200) NOT NULL, 
	starts_at DATETIME NOT NULL, 
	PRIMARY KEY (user_id, activity_id)
);
INSERT INTO "campus_cancellations" VALUES('ann',4,'','2150-01-01 10:00:00.000000');
CREATE TABLE campus_changes (
	activity_id INTEGER NOT NULL, 
	user_id VARCHAR(64) NOT NULL, 
	hold VARCHAR(16) NOT NULL, 
	change_id VARCHAR(16) NOT NULL, 
	old_place VARCHAR(200) NOT NULL, 
	old_starts_at DATETIME NOT NULL, 
	PRIMARY KEY (activity_id, user_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
INSERT INTO "campus_changes" VALUES(5,'bob','','eb3e7dc38f3bf813','another place','2150-01-01 10:00:00.000000');
INSERT INTO "campus_changes" VALUES(5,'ada','37f02dcd4ad996d0','eb3e7dc38f3bf813','another place','2150-01-01 10:00:00.000000');
CREATE TABLE campus_descriptions (
	activity_id INTEGER NOT NULL, 
	description VARCHAR(1000) NOT NULL, 
	PRIMARY KEY (activity_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
CREATE TABLE campus_ends (
	activity_id INTEGER NOT NULL, 
	ends_at DATETIME NOT NULL, 
	PRIMARY KEY (activity_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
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
CREATE TABLE campus_people (
	user_id VARCHAR(64) NOT NULL, 
	name VARCHAR(64) NOT NULL, 
	PRIMARY KEY (user_id)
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
INSERT INTO "campus_seats" VALUES(5,'ada','taken','37f02dcd4ad996d0',NULL);
INSERT INTO "campus_seats" VALUES(1,'ann','taken','472b256be7c69460',NULL);
CREATE TABLE campus_user_reminders (
	activity_id INTEGER NOT NULL, 
	user_id VARCHAR(64) NOT NULL, 
	zone VARCHAR(64) NOT NULL, 
	days INTEGER NOT NULL, 
	at VARCHAR(5) NOT NULL, 
	PRIMARY KEY (activity_id, user_id), 
	FOREIGN KEY(activity_id) REFERENCES activities (id) ON DELETE CASCADE
);
INSERT INTO "campus_user_reminders" VALUES(5,'bob','UTC',0,'00:00');
CREATE TABLE fencepost_done (
	"key" VARCHAR(255) NOT NULL, 
	result TEXT, 
	at DATETIME DEFAULT CURRENT_TIMESTAMP NOT NULL, 
	PRIMARY KEY ("key")
);
INSERT INTO "fencepost_done" VALUES('paid','receipt','2027-01-10 10:44:32');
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
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:007',1,6,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:008',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:009',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:010',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:011',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:012',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:013',1,2,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:014',1,0,0);
INSERT INTO "fencepost_fence" VALUES('likes:campus:activities:015',1,0,0);
INSERT INTO "fencepost_fence" VALUES('fp:cache:stock',0,0,1);
INSERT INTO "fencepost_fence" VALUES('fp:cache:stock/0',63888273,1,0);
INSERT INTO "fencepost_fence" VALUES('likes:library:books',0,0,2);
INSERT INTO "fencepost_fence" VALUES('likes:library:books:001',1,0,0);
CREATE TABLE fencepost_gate (
	scope VARCHAR(255) NOT NULL, 
	fence BIGINT NOT NULL, 
	token VARCHAR(64) NOT NULL, 
	PRIMARY KEY (scope)
);
INSERT INTO "fencepost_gate" VALUES('ledger',4503599627370496,'753bGl_AgUNsV7H4eOEnBg');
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
INSERT INTO "fencepost_lease" VALUES('likes:campus:activities','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:campus:activities','3643aaae83f0c8699fb9c200aff03d27','embedded:/tmp/tmpp3_njx83/server on vm','ee475cd630e86acfb2b33a54e9867ca3d9e0745e:d6b2bf7fd50eeb89946144cbd928843c08df7914/0','ddffc4befcf7c91e',1799577872441,0);
INSERT INTO "fencepost_lease" VALUES('fp:cache:stock','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('fp:cache:stock','cfed304fc996147951f3f7d5db91ace6','unix:///tmp/tmpp3_njx83/server/socket on vm','ee475cd630e86acfb2b33a54e9867ca3d9e0745e:d6b2bf7fd50eeb89946144cbd928843c08df7914/0','ddffc4befcf7c91e',1799577872826,0);
INSERT INTO "fencepost_lease" VALUES('likes:library:books','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:library:books','87ec2737f4ce9ba6f06ba936ef1cd647','unix:///tmp/tmpp3_njx83/server/socket on vm','ee475cd630e86acfb2b33a54e9867ca3d9e0745e:d6b2bf7fd50eeb89946144cbd928843c08df7914/0','ddffc4befcf7c91e',1799577873168,0);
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
INSERT INTO "fencepost_outbox" VALUES(1,'yMY3XG9EAPHE00000000','campus','desk','release','+600000',0,X'31203530303020352033202D202D20300A94A772656C656173659304A3616E6EB0303130653435666438343762656565328081A56E616D6573B861637469766974795F6964207573657220686F6C645F6964',1799577872646,'be1364e593e134c68be8a8a6c54d2f03');
INSERT INTO "fencepost_outbox" VALUES(2,'yMY3XG9EAPHE00000001','campus','desk','release','+600000',0,X'31203530303020352033202D202D20300A94A772656C656173659305A3616461B0333766303264636434616439393664308081A56E616D6573B861637469766974795F6964207573657220686F6C645F6964',1799577872675,'be1364e593e134c68be8a8a6c54d2f03');
INSERT INTO "fencepost_outbox" VALUES(3,'yMY3XG9EAPHE00000002','campus','desk','remind','2114937872692',1,X'31203035303030203520332070203520300A95A672656D696E6491058081A56E616D6573AB61637469766974795F6964B10A762E3431353061663965666661630A64',1799577872691,'be1364e593e134c68be8a8a6c54d2f03');
INSERT INTO "fencepost_outbox" VALUES(4,'yMY3XG9EAPHE00000003','campus','desk','remind','2114937872704',1,X'31203035303030203520332070203520300A95A672656D696E6491058081A56E616D6573AB61637469766974795F6964B10A762E3431353061663965666661630A64',1799577872704,'be1364e593e134c68be8a8a6c54d2f03');
INSERT INTO "fencepost_outbox" VALUES(5,'yMY3XG9EAPHE00000004','campus','desk','release','+600000',0,X'31203530303020352033202D202D20300A94A772656C656173659301A3616E6EB0343732623235366265376336393436308081A56E616D6573B861637469766974795F6964207573657220686F6C645F6964',1799577872801,'be1364e593e134c68be8a8a6c54d2f03');
INSERT INTO "fencepost_outbox" VALUES(6,'cMmfvWkkN6nt00000009','fp','mail','send','+0',0,X'3120323030303020352033202D202D203630303030300A94A473656E6492A66F7574626F7882A66E756D62657207A6706C61636564D6FF69A776008081A56E616D6573AD7375626A656374206F72646572',1799577872855,'ea9ca9fc31b74f8cb679b3922cf0653a');
CREATE TABLE fencepost_saved (
	scope VARCHAR(255) NOT NULL, 
	"key" VARCHAR(255) NOT NULL, 
	version BIGINT NOT NULL, 
	PRIMARY KEY (scope, "key")
);
INSERT INTO "fencepost_saved" VALUES('fp:cache:stock/0','tea',274398043132919809);
CREATE TABLE fencepost_version_bookings (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_bookings_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_bookings" VALUES('0001');
CREATE TABLE fencepost_version_campus (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_campus_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_campus" VALUES('0003');
CREATE TABLE fencepost_version_details (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_details_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_details" VALUES('0001');
CREATE TABLE fencepost_version_ends (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT fencepost_version_ends_pkc PRIMARY KEY (version_num)
);
INSERT INTO "fencepost_version_ends" VALUES('0001');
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
CREATE TABLE stars (
	book INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	PRIMARY KEY (book, user_id)
);
INSERT INTO "stars" VALUES(2,7);
INSERT INTO "stars" VALUES(3,0);
INSERT INTO "stars" VALUES(3,1);
INSERT INTO "stars" VALUES(3,2);
INSERT INTO "stars" VALUES(3,3);
INSERT INTO "stars" VALUES(3,4);
INSERT INTO "stars" VALUES(3,5);
INSERT INTO "stars" VALUES(3,6);
INSERT INTO "stars" VALUES(3,7);
INSERT INTO "stars" VALUES(3,8);
INSERT INTO "stars" VALUES(3,9);
INSERT INTO "stars" VALUES(3,10);
INSERT INTO "stars" VALUES(3,11);
INSERT INTO "stars" VALUES(3,12);
INSERT INTO "stars" VALUES(3,13);
INSERT INTO "stars" VALUES(3,14);
INSERT INTO "stars" VALUES(3,15);
INSERT INTO "stars" VALUES(3,16);
INSERT INTO "stars" VALUES(3,17);
INSERT INTO "stars" VALUES(3,18);
INSERT INTO "stars" VALUES(3,19);
INSERT INTO "stars" VALUES(3,20);
INSERT INTO "stars" VALUES(3,21);
INSERT INTO "stars" VALUES(3,22);
INSERT INTO "stars" VALUES(3,23);
INSERT INTO "stars" VALUES(3,24);
INSERT INTO "stars" VALUES(3,25);
INSERT INTO "stars" VALUES(3,26);
INSERT INTO "stars" VALUES(3,27);
INSERT INTO "stars" VALUES(3,28);
INSERT INTO "stars" VALUES(3,29);
INSERT INTO "stars" VALUES(3,30);
INSERT INTO "stars" VALUES(3,31);
INSERT INTO "stars" VALUES(3,32);
INSERT INTO "stars" VALUES(3,33);
INSERT INTO "stars" VALUES(3,34);
INSERT INTO "stars" VALUES(3,35);
INSERT INTO "stars" VALUES(3,36);
INSERT INTO "stars" VALUES(3,37);
INSERT INTO "stars" VALUES(3,38);
INSERT INTO "stars" VALUES(3,39);
INSERT INTO "stars" VALUES(3,40);
INSERT INTO "stars" VALUES(3,41);
INSERT INTO "stars" VALUES(3,42);
INSERT INTO "stars" VALUES(3,43);
INSERT INTO "stars" VALUES(3,44);
INSERT INTO "stars" VALUES(3,45);
INSERT INTO "stars" VALUES(3,46);
INSERT INTO "stars" VALUES(3,47);
INSERT INTO "stars" VALUES(3,48);
INSERT INTO "stars" VALUES(3,49);
INSERT INTO "stars" VALUES(3,50);
INSERT INTO "stars" VALUES(3,51);
INSERT INTO "stars" VALUES(3,52);
INSERT INTO "stars" VALUES(3,53);
INSERT INTO "stars" VALUES(3,54);
INSERT INTO "stars" VALUES(3,55);
INSERT INTO "stars" VALUES(3,56);
INSERT INTO "stars" VALUES(3,57);
INSERT INTO "stars" VALUES(3,58);
INSERT INTO "stars" VALUES(3,59);
INSERT INTO "stars" VALUES(3,60);
INSERT INTO "stars" VALUES(3,61);
INSERT INTO "stars" VALUES(3,62);
INSERT INTO "stars" VALUES(3,63);
INSERT INTO "stars" VALUES(3,64);
INSERT INTO "stars" VALUES(3,65);
INSERT INTO "stars" VALUES(3,66);
INSERT INTO "stars" VALUES(3,67);
INSERT INTO "stars" VALUES(3,68);
INSERT INTO "stars" VALUES(3,69);
INSERT INTO "stars" VALUES(3,70);
INSERT INTO "stars" VALUES(3,71);
INSERT INTO "stars" VALUES(3,72);
INSERT INTO "stars" VALUES(3,73);
INSERT INTO "stars" VALUES(3,74);
INSERT INTO "stars" VALUES(3,75);
INSERT INTO "stars" VALUES(3,76);
INSERT INTO "stars" VALUES(3,77);
INSERT INTO "stars" VALUES(3,78);
INSERT INTO "stars" VALUES(3,79);
INSERT INTO "stars" VALUES(3,80);
INSERT INTO "stars" VALUES(3,81);
INSERT INTO "stars" VALUES(3,82);
INSERT INTO "stars" VALUES(3,83);
INSERT INTO "stars" VALUES(3,84);
INSERT INTO "stars" VALUES(3,85);
INSERT INTO "stars" VALUES(3,86);
INSERT INTO "stars" VALUES(3,87);
INSERT INTO "stars" VALUES(3,88);
INSERT INTO "stars" VALUES(3,89);
INSERT INTO "stars" VALUES(3,90);
INSERT INTO "stars" VALUES(3,91);
INSERT INTO "stars" VALUES(3,92);
INSERT INTO "stars" VALUES(3,93);
INSERT INTO "stars" VALUES(3,94);
INSERT INTO "stars" VALUES(3,95);
INSERT INTO "stars" VALUES(3,96);
INSERT INTO "stars" VALUES(3,97);
INSERT INTO "stars" VALUES(3,98);
INSERT INTO "stars" VALUES(3,99);
INSERT INTO "stars" VALUES(3,100);
INSERT INTO "stars" VALUES(3,101);
INSERT INTO "stars" VALUES(3,102);
INSERT INTO "stars" VALUES(3,103);
INSERT INTO "stars" VALUES(3,104);
INSERT INTO "stars" VALUES(3,105);
INSERT INTO "stars" VALUES(3,106);
INSERT INTO "stars" VALUES(3,107);
INSERT INTO "stars" VALUES(3,108);
INSERT INTO "stars" VALUES(3,109);
INSERT INTO "stars" VALUES(3,110);
INSERT INTO "stars" VALUES(3,111);
INSERT INTO "stars" VALUES(3,112);
INSERT INTO "stars" VALUES(3,113);
INSERT INTO "stars" VALUES(3,114);
INSERT INTO "stars" VALUES(3,115);
INSERT INTO "stars" VALUES(3,116);
INSERT INTO "stars" VALUES(3,117);
INSERT INTO "stars" VALUES(3,118);
INSERT INTO "stars" VALUES(3,119);
INSERT INTO "stars" VALUES(3,120);
INSERT INTO "stars" VALUES(3,121);
INSERT INTO "stars" VALUES(3,122);
INSERT INTO "stars" VALUES(3,123);
INSERT INTO "stars" VALUES(3,124);
INSERT INTO "stars" VALUES(3,125);
INSERT INTO "stars" VALUES(3,126);
INSERT INTO "stars" VALUES(3,127);
INSERT INTO "stars" VALUES(3,128);
INSERT INTO "stars" VALUES(3,129);
INSERT INTO "stars" VALUES(3,130);
INSERT INTO "stars" VALUES(3,131);
INSERT INTO "stars" VALUES(3,132);
INSERT INTO "stars" VALUES(3,133);
INSERT INTO "stars" VALUES(3,134);
INSERT INTO "stars" VALUES(3,135);
INSERT INTO "stars" VALUES(3,136);
INSERT INTO "stars" VALUES(3,137);
INSERT INTO "stars" VALUES(3,138);
INSERT INTO "stars" VALUES(3,139);
INSERT INTO "stars" VALUES(3,140);
INSERT INTO "stars" VALUES(3,141);
INSERT INTO "stars" VALUES(3,142);
INSERT INTO "stars" VALUES(3,143);
INSERT INTO "stars" VALUES(3,144);
INSERT INTO "stars" VALUES(3,145);
INSERT INTO "stars" VALUES(3,146);
INSERT INTO "stars" VALUES(3,147);
INSERT INTO "stars" VALUES(3,148);
INSERT INTO "stars" VALUES(3,149);
CREATE INDEX ix_campus_user_reminders_user_id ON campus_user_reminders (user_id);
CREATE INDEX ix_activities_remind_at ON activities (remind_at);
CREATE INDEX ix_activities_by_start ON activities (starts_at, id);
CREATE INDEX ix_activities_likes_by_activity ON activities_likes (activity_id, liked_at, user_id);
CREATE INDEX ix_activities_likes_by_user ON activities_likes (user_id, liked_at, activity_id);
CREATE INDEX ix_campus_seats_user_id ON campus_seats (user_id);
CREATE INDEX ix_campus_seats_until ON campus_seats (until);
CREATE INDEX ix_campus_notices_by_user ON campus_notices (user_id, sent_at, activity_id);
CREATE INDEX ix_campus_cancellations_starts_at ON campus_cancellations (starts_at);
CREATE INDEX ix_campus_ends_by_end ON campus_ends (ends_at, activity_id);
CREATE INDEX ix_fencepost_done_at ON fencepost_done (at);
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('fencepost_outbox',6);
INSERT INTO "sqlite_sequence" VALUES('activities',5);
COMMIT;
