BEGIN TRANSACTION;
CREATE TABLE boolean_reactions (
	topic INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	kind BOOLEAN, 
	PRIMARY KEY (topic, user_id), 
	FOREIGN KEY(topic) REFERENCES boolean_topics (id)
);
INSERT INTO "boolean_reactions" VALUES(1,1,1);
INSERT INTO "boolean_reactions" VALUES(1,2,0);
INSERT INTO "boolean_reactions" VALUES(1,3,1);
INSERT INTO "boolean_reactions" VALUES(2,1,1);
INSERT INTO "boolean_reactions" VALUES(2,2,0);
INSERT INTO "boolean_reactions" VALUES(2,3,1);
INSERT INTO "boolean_reactions" VALUES(2,4,0);
INSERT INTO "boolean_reactions" VALUES(2,5,1);
INSERT INTO "boolean_reactions" VALUES(2,6,0);
INSERT INTO "boolean_reactions" VALUES(2,7,1);
INSERT INTO "boolean_reactions" VALUES(2,8,0);
INSERT INTO "boolean_reactions" VALUES(2,9,1);
INSERT INTO "boolean_reactions" VALUES(2,10,0);
INSERT INTO "boolean_reactions" VALUES(2,11,1);
INSERT INTO "boolean_reactions" VALUES(2,12,0);
INSERT INTO "boolean_reactions" VALUES(2,13,1);
INSERT INTO "boolean_reactions" VALUES(2,14,0);
INSERT INTO "boolean_reactions" VALUES(2,15,1);
INSERT INTO "boolean_reactions" VALUES(2,16,0);
INSERT INTO "boolean_reactions" VALUES(2,17,1);
INSERT INTO "boolean_reactions" VALUES(2,18,0);
INSERT INTO "boolean_reactions" VALUES(2,19,1);
INSERT INTO "boolean_reactions" VALUES(2,20,0);
INSERT INTO "boolean_reactions" VALUES(2,21,1);
INSERT INTO "boolean_reactions" VALUES(2,22,0);
INSERT INTO "boolean_reactions" VALUES(2,23,1);
INSERT INTO "boolean_reactions" VALUES(2,24,0);
INSERT INTO "boolean_reactions" VALUES(2,25,1);
INSERT INTO "boolean_reactions" VALUES(2,26,0);
INSERT INTO "boolean_reactions" VALUES(2,27,1);
INSERT INTO "boolean_reactions" VALUES(2,28,0);
INSERT INTO "boolean_reactions" VALUES(2,29,1);
INSERT INTO "boolean_reactions" VALUES(2,30,0);
INSERT INTO "boolean_reactions" VALUES(2,31,1);
INSERT INTO "boolean_reactions" VALUES(2,32,0);
INSERT INTO "boolean_reactions" VALUES(2,33,1);
INSERT INTO "boolean_reactions" VALUES(2,34,0);
INSERT INTO "boolean_reactions" VALUES(2,35,1);
INSERT INTO "boolean_reactions" VALUES(2,36,0);
INSERT INTO "boolean_reactions" VALUES(2,37,1);
INSERT INTO "boolean_reactions" VALUES(2,38,0);
INSERT INTO "boolean_reactions" VALUES(2,39,1);
INSERT INTO "boolean_reactions" VALUES(2,40,0);
INSERT INTO "boolean_reactions" VALUES(2,41,1);
INSERT INTO "boolean_reactions" VALUES(2,42,0);
INSERT INTO "boolean_reactions" VALUES(2,43,1);
INSERT INTO "boolean_reactions" VALUES(2,44,0);
INSERT INTO "boolean_reactions" VALUES(2,45,1);
INSERT INTO "boolean_reactions" VALUES(2,46,0);
INSERT INTO "boolean_reactions" VALUES(2,47,1);
INSERT INTO "boolean_reactions" VALUES(2,48,0);
INSERT INTO "boolean_reactions" VALUES(2,49,1);
INSERT INTO "boolean_reactions" VALUES(2,50,0);
INSERT INTO "boolean_reactions" VALUES(2,51,1);
INSERT INTO "boolean_reactions" VALUES(2,52,0);
INSERT INTO "boolean_reactions" VALUES(2,53,1);
INSERT INTO "boolean_reactions" VALUES(2,54,0);
INSERT INTO "boolean_reactions" VALUES(2,55,1);
INSERT INTO "boolean_reactions" VALUES(2,56,0);
INSERT INTO "boolean_reactions" VALUES(2,57,1);
INSERT INTO "boolean_reactions" VALUES(2,58,0);
INSERT INTO "boolean_reactions" VALUES(2,59,1);
INSERT INTO "boolean_reactions" VALUES(2,60,0);
INSERT INTO "boolean_reactions" VALUES(2,61,1);
INSERT INTO "boolean_reactions" VALUES(2,62,0);
INSERT INTO "boolean_reactions" VALUES(2,63,1);
INSERT INTO "boolean_reactions" VALUES(2,64,0);
INSERT INTO "boolean_reactions" VALUES(2,65,1);
INSERT INTO "boolean_reactions" VALUES(2,66,0);
INSERT INTO "boolean_reactions" VALUES(2,67,1);
INSERT INTO "boolean_reactions" VALUES(2,68,0);
INSERT INTO "boolean_reactions" VALUES(2,69,1);
INSERT INTO "boolean_reactions" VALUES(2,70,0);
INSERT INTO "boolean_reactions" VALUES(2,71,1);
INSERT INTO "boolean_reactions" VALUES(2,72,0);
INSERT INTO "boolean_reactions" VALUES(2,73,1);
INSERT INTO "boolean_reactions" VALUES(2,74,0);
INSERT INTO "boolean_reactions" VALUES(2,75,1);
INSERT INTO "boolean_reactions" VALUES(2,76,0);
INSERT INTO "boolean_reactions" VALUES(2,77,1);
INSERT INTO "boolean_reactions" VALUES(2,78,0);
INSERT INTO "boolean_reactions" VALUES(2,79,1);
INSERT INTO "boolean_reactions" VALUES(2,80,0);
INSERT INTO "boolean_reactions" VALUES(2,81,1);
INSERT INTO "boolean_reactions" VALUES(2,82,0);
INSERT INTO "boolean_reactions" VALUES(2,83,1);
INSERT INTO "boolean_reactions" VALUES(2,84,0);
INSERT INTO "boolean_reactions" VALUES(2,85,1);
INSERT INTO "boolean_reactions" VALUES(2,86,0);
INSERT INTO "boolean_reactions" VALUES(2,87,1);
INSERT INTO "boolean_reactions" VALUES(2,88,0);
INSERT INTO "boolean_reactions" VALUES(2,89,1);
INSERT INTO "boolean_reactions" VALUES(2,90,0);
INSERT INTO "boolean_reactions" VALUES(2,91,1);
INSERT INTO "boolean_reactions" VALUES(2,92,0);
INSERT INTO "boolean_reactions" VALUES(2,93,1);
INSERT INTO "boolean_reactions" VALUES(2,94,0);
INSERT INTO "boolean_reactions" VALUES(2,95,1);
INSERT INTO "boolean_reactions" VALUES(2,96,0);
INSERT INTO "boolean_reactions" VALUES(2,97,1);
INSERT INTO "boolean_reactions" VALUES(2,98,0);
INSERT INTO "boolean_reactions" VALUES(2,99,1);
INSERT INTO "boolean_reactions" VALUES(2,100,0);
INSERT INTO "boolean_reactions" VALUES(2,101,1);
INSERT INTO "boolean_reactions" VALUES(2,102,0);
INSERT INTO "boolean_reactions" VALUES(2,103,1);
INSERT INTO "boolean_reactions" VALUES(2,104,0);
INSERT INTO "boolean_reactions" VALUES(2,105,1);
INSERT INTO "boolean_reactions" VALUES(2,106,0);
INSERT INTO "boolean_reactions" VALUES(2,107,1);
INSERT INTO "boolean_reactions" VALUES(2,108,0);
INSERT INTO "boolean_reactions" VALUES(2,109,1);
INSERT INTO "boolean_reactions" VALUES(2,110,0);
INSERT INTO "boolean_reactions" VALUES(2,111,1);
INSERT INTO "boolean_reactions" VALUES(2,112,0);
INSERT INTO "boolean_reactions" VALUES(2,113,1);
INSERT INTO "boolean_reactions" VALUES(2,114,0);
INSERT INTO "boolean_reactions" VALUES(2,115,1);
INSERT INTO "boolean_reactions" VALUES(2,116,0);
INSERT INTO "boolean_reactions" VALUES(2,117,1);
INSERT INTO "boolean_reactions" VALUES(2,118,0);
INSERT INTO "boolean_reactions" VALUES(2,119,1);
INSERT INTO "boolean_reactions" VALUES(2,120,0);
INSERT INTO "boolean_reactions" VALUES(2,121,1);
INSERT INTO "boolean_reactions" VALUES(2,122,0);
INSERT INTO "boolean_reactions" VALUES(2,123,1);
INSERT INTO "boolean_reactions" VALUES(2,124,0);
INSERT INTO "boolean_reactions" VALUES(2,125,1);
INSERT INTO "boolean_reactions" VALUES(2,126,0);
INSERT INTO "boolean_reactions" VALUES(2,127,1);
INSERT INTO "boolean_reactions" VALUES(2,128,0);
INSERT INTO "boolean_reactions" VALUES(2,129,1);
INSERT INTO "boolean_reactions" VALUES(2,130,0);
INSERT INTO "boolean_reactions" VALUES(2,131,1);
INSERT INTO "boolean_reactions" VALUES(2,132,0);
INSERT INTO "boolean_reactions" VALUES(2,133,1);
INSERT INTO "boolean_reactions" VALUES(2,134,0);
INSERT INTO "boolean_reactions" VALUES(2,135,1);
INSERT INTO "boolean_reactions" VALUES(2,136,0);
INSERT INTO "boolean_reactions" VALUES(2,137,1);
INSERT INTO "boolean_reactions" VALUES(2,138,0);
INSERT INTO "boolean_reactions" VALUES(2,139,1);
INSERT INTO "boolean_reactions" VALUES(2,140,0);
INSERT INTO "boolean_reactions" VALUES(2,141,1);
INSERT INTO "boolean_reactions" VALUES(2,142,0);
INSERT INTO "boolean_reactions" VALUES(2,143,1);
INSERT INTO "boolean_reactions" VALUES(2,144,0);
INSERT INTO "boolean_reactions" VALUES(2,145,1);
INSERT INTO "boolean_reactions" VALUES(2,146,0);
INSERT INTO "boolean_reactions" VALUES(2,147,1);
INSERT INTO "boolean_reactions" VALUES(2,148,0);
INSERT INTO "boolean_reactions" VALUES(2,149,1);
INSERT INTO "boolean_reactions" VALUES(3,1,1);
INSERT INTO "boolean_reactions" VALUES(3,2,0);
INSERT INTO "boolean_reactions" VALUES(3,3,1);
INSERT INTO "boolean_reactions" VALUES(4,1,1);
INSERT INTO "boolean_reactions" VALUES(4,2,0);
INSERT INTO "boolean_reactions" VALUES(4,3,1);
CREATE TABLE boolean_topics (
	id INTEGER NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "boolean_topics" VALUES(1);
INSERT INTO "boolean_topics" VALUES(2);
INSERT INTO "boolean_topics" VALUES(3);
INSERT INTO "boolean_topics" VALUES(4);
CREATE TABLE enum_reactions (
	topic INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	kind VARCHAR(4), 
	PRIMARY KEY (topic, user_id), 
	FOREIGN KEY(topic) REFERENCES enum_topics (id)
);
INSERT INTO "enum_reactions" VALUES(1,1,'GLAD');
INSERT INTO "enum_reactions" VALUES(1,2,'SAD');
INSERT INTO "enum_reactions" VALUES(1,3,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,1,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,2,'SAD');
INSERT INTO "enum_reactions" VALUES(2,3,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,4,'SAD');
INSERT INTO "enum_reactions" VALUES(2,5,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,6,'SAD');
INSERT INTO "enum_reactions" VALUES(2,7,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,8,'SAD');
INSERT INTO "enum_reactions" VALUES(2,9,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,10,'SAD');
INSERT INTO "enum_reactions" VALUES(2,11,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,12,'SAD');
INSERT INTO "enum_reactions" VALUES(2,13,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,14,'SAD');
INSERT INTO "enum_reactions" VALUES(2,15,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,16,'SAD');
INSERT INTO "enum_reactions" VALUES(2,17,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,18,'SAD');
INSERT INTO "enum_reactions" VALUES(2,19,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,20,'SAD');
INSERT INTO "enum_reactions" VALUES(2,21,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,22,'SAD');
INSERT INTO "enum_reactions" VALUES(2,23,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,24,'SAD');
INSERT INTO "enum_reactions" VALUES(2,25,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,26,'SAD');
INSERT INTO "enum_reactions" VALUES(2,27,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,28,'SAD');
INSERT INTO "enum_reactions" VALUES(2,29,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,30,'SAD');
INSERT INTO "enum_reactions" VALUES(2,31,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,32,'SAD');
INSERT INTO "enum_reactions" VALUES(2,33,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,34,'SAD');
INSERT INTO "enum_reactions" VALUES(2,35,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,36,'SAD');
INSERT INTO "enum_reactions" VALUES(2,37,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,38,'SAD');
INSERT INTO "enum_reactions" VALUES(2,39,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,40,'SAD');
INSERT INTO "enum_reactions" VALUES(2,41,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,42,'SAD');
INSERT INTO "enum_reactions" VALUES(2,43,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,44,'SAD');
INSERT INTO "enum_reactions" VALUES(2,45,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,46,'SAD');
INSERT INTO "enum_reactions" VALUES(2,47,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,48,'SAD');
INSERT INTO "enum_reactions" VALUES(2,49,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,50,'SAD');
INSERT INTO "enum_reactions" VALUES(2,51,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,52,'SAD');
INSERT INTO "enum_reactions" VALUES(2,53,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,54,'SAD');
INSERT INTO "enum_reactions" VALUES(2,55,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,56,'SAD');
INSERT INTO "enum_reactions" VALUES(2,57,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,58,'SAD');
INSERT INTO "enum_reactions" VALUES(2,59,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,60,'SAD');
INSERT INTO "enum_reactions" VALUES(2,61,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,62,'SAD');
INSERT INTO "enum_reactions" VALUES(2,63,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,64,'SAD');
INSERT INTO "enum_reactions" VALUES(2,65,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,66,'SAD');
INSERT INTO "enum_reactions" VALUES(2,67,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,68,'SAD');
INSERT INTO "enum_reactions" VALUES(2,69,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,70,'SAD');
INSERT INTO "enum_reactions" VALUES(2,71,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,72,'SAD');
INSERT INTO "enum_reactions" VALUES(2,73,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,74,'SAD');
INSERT INTO "enum_reactions" VALUES(2,75,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,76,'SAD');
INSERT INTO "enum_reactions" VALUES(2,77,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,78,'SAD');
INSERT INTO "enum_reactions" VALUES(2,79,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,80,'SAD');
INSERT INTO "enum_reactions" VALUES(2,81,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,82,'SAD');
INSERT INTO "enum_reactions" VALUES(2,83,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,84,'SAD');
INSERT INTO "enum_reactions" VALUES(2,85,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,86,'SAD');
INSERT INTO "enum_reactions" VALUES(2,87,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,88,'SAD');
INSERT INTO "enum_reactions" VALUES(2,89,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,90,'SAD');
INSERT INTO "enum_reactions" VALUES(2,91,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,92,'SAD');
INSERT INTO "enum_reactions" VALUES(2,93,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,94,'SAD');
INSERT INTO "enum_reactions" VALUES(2,95,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,96,'SAD');
INSERT INTO "enum_reactions" VALUES(2,97,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,98,'SAD');
INSERT INTO "enum_reactions" VALUES(2,99,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,100,'SAD');
INSERT INTO "enum_reactions" VALUES(2,101,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,102,'SAD');
INSERT INTO "enum_reactions" VALUES(2,103,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,104,'SAD');
INSERT INTO "enum_reactions" VALUES(2,105,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,106,'SAD');
INSERT INTO "enum_reactions" VALUES(2,107,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,108,'SAD');
INSERT INTO "enum_reactions" VALUES(2,109,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,110,'SAD');
INSERT INTO "enum_reactions" VALUES(2,111,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,112,'SAD');
INSERT INTO "enum_reactions" VALUES(2,113,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,114,'SAD');
INSERT INTO "enum_reactions" VALUES(2,115,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,116,'SAD');
INSERT INTO "enum_reactions" VALUES(2,117,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,118,'SAD');
INSERT INTO "enum_reactions" VALUES(2,119,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,120,'SAD');
INSERT INTO "enum_reactions" VALUES(2,121,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,122,'SAD');
INSERT INTO "enum_reactions" VALUES(2,123,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,124,'SAD');
INSERT INTO "enum_reactions" VALUES(2,125,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,126,'SAD');
INSERT INTO "enum_reactions" VALUES(2,127,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,128,'SAD');
INSERT INTO "enum_reactions" VALUES(2,129,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,130,'SAD');
INSERT INTO "enum_reactions" VALUES(2,131,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,132,'SAD');
INSERT INTO "enum_reactions" VALUES(2,133,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,134,'SAD');
INSERT INTO "enum_reactions" VALUES(2,135,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,136,'SAD');
INSERT INTO "enum_reactions" VALUES(2,137,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,138,'SAD');
INSERT INTO "enum_reactions" VALUES(2,139,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,140,'SAD');
INSERT INTO "enum_reactions" VALUES(2,141,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,142,'SAD');
INSERT INTO "enum_reactions" VALUES(2,143,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,144,'SAD');
INSERT INTO "enum_reactions" VALUES(2,145,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,146,'SAD');
INSERT INTO "enum_reactions" VALUES(2,147,'GLAD');
INSERT INTO "enum_reactions" VALUES(2,148,'SAD');
INSERT INTO "enum_reactions" VALUES(2,149,'GLAD');
INSERT INTO "enum_reactions" VALUES(3,1,'GLAD');
INSERT INTO "enum_reactions" VALUES(3,2,'SAD');
INSERT INTO "enum_reactions" VALUES(3,3,'GLAD');
INSERT INTO "enum_reactions" VALUES(4,1,'GLAD');
INSERT INTO "enum_reactions" VALUES(4,2,'SAD');
INSERT INTO "enum_reactions" VALUES(4,3,'GLAD');
CREATE TABLE enum_topics (
	id INTEGER NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "enum_topics" VALUES(1);
INSERT INTO "enum_topics" VALUES(2);
INSERT INTO "enum_topics" VALUES(3);
INSERT INTO "enum_topics" VALUES(4);
CREATE TABLE fencepost_fence (
	scope VARCHAR(255) NOT NULL, 
	epoch BIGINT NOT NULL, 
	fence BIGINT NOT NULL, 
	shards INTEGER NOT NULL, 
	PRIMARY KEY (scope)
);
INSERT INTO "fencepost_fence" VALUES('likes:fp:integer',0,0,1);
INSERT INTO "fencepost_fence" VALUES('likes:fp:integer:000',1,1,0);
INSERT INTO "fencepost_fence" VALUES('likes:fp:boolean',0,0,1);
INSERT INTO "fencepost_fence" VALUES('likes:fp:boolean:000',1,1,0);
INSERT INTO "fencepost_fence" VALUES('likes:fp:enum',0,0,1);
INSERT INTO "fencepost_fence" VALUES('likes:fp:enum:000',1,1,0);
INSERT INTO "fencepost_fence" VALUES('likes:fp:text',0,0,1);
INSERT INTO "fencepost_fence" VALUES('likes:fp:text:000',1,1,0);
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
INSERT INTO "fencepost_lease" VALUES('likes:fp:integer','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:integer','0d278155aaabcc5d965e5127df856cd0','unix:///tmp/tmpq34o_re4/server/socket on vm','6ea654b140430fda80609980673db366216e042a:d0cf39c8cc0c5567a7f181fc69023d21d2a10f03/0','6e8678d3ae01420b',1799573869725,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:boolean','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:boolean','25082d7713e329fe398816ba4bf72d71','unix:///tmp/tmpq34o_re4/server/socket on vm','6ea654b140430fda80609980673db366216e042a:d0cf39c8cc0c5567a7f181fc69023d21d2a10f03/0','6e8678d3ae01420b',1799573869842,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:enum','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:enum','43827ee05e958e40a736ea20a6d4e160','unix:///tmp/tmpq34o_re4/server/socket on vm','6ea654b140430fda80609980673db366216e042a:d0cf39c8cc0c5567a7f181fc69023d21d2a10f03/0','6e8678d3ae01420b',1799573869953,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:text','','','','',0,0);
INSERT INTO "fencepost_lease" VALUES('likes:fp:text','b4610846435551c794820ef0a04fbc36','unix:///tmp/tmpq34o_re4/server/socket on vm','6ea654b140430fda80609980673db366216e042a:d0cf39c8cc0c5567a7f181fc69023d21d2a10f03/0','6e8678d3ae01420b',1799573870045,0);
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
INSERT INTO "fencepost_like_version" VALUES('likes:fp:integer:000','4',1,4);
INSERT INTO "fencepost_like_version" VALUES('likes:fp:boolean:000','4',1,4);
INSERT INTO "fencepost_like_version" VALUES('likes:fp:enum:000','4',1,4);
INSERT INTO "fencepost_like_version" VALUES('likes:fp:text:000','4',1,4);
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
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:integer','4','1','0~-1',1,1,'closed',1799573869784530);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:integer','4','2','0',1,2,'closed',1799573869784530);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:integer','4','3','#1',1,3,'closed',1799573869784530);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:integer','4','4','0~1',1,4,'closed',1799573869784530);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:boolean','4','1','0~False',1,1,'closed',1799573869896787);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:boolean','4','2','0',1,2,'closed',1799573869896787);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:boolean','4','3','#True',1,3,'closed',1799573869896787);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:boolean','4','4','0~True',1,4,'closed',1799573869896787);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:enum','4','1','0~SAD',1,1,'closed',1799573869993492);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:enum','4','2','0',1,2,'closed',1799573869993492);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:enum','4','3','#GLAD',1,3,'closed',1799573869993492);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:enum','4','4','0~GLAD',1,4,'closed',1799573869993492);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:text','4','1','~0%7Ea%23b%3A1%2C%20c%3F%25',1,1,'closed',1799573870097567);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:text','4','2','0',1,2,'closed',1799573870097567);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:text','4','3','#👍',1,3,'closed',1799573870097567);
INSERT INTO "fencepost_reaction_poison" VALUES('likes:fp:text','4','4','~👍',1,4,'closed',1799573870097567);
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
CREATE TABLE integer_reactions (
	topic INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	kind SMALLINT, 
	PRIMARY KEY (topic, user_id), 
	FOREIGN KEY(topic) REFERENCES integer_topics (id)
);
INSERT INTO "integer_reactions" VALUES(1,1,1);
INSERT INTO "integer_reactions" VALUES(1,2,-1);
INSERT INTO "integer_reactions" VALUES(1,3,1);
INSERT INTO "integer_reactions" VALUES(2,1,1);
INSERT INTO "integer_reactions" VALUES(2,2,-1);
INSERT INTO "integer_reactions" VALUES(2,3,1);
INSERT INTO "integer_reactions" VALUES(2,4,-1);
INSERT INTO "integer_reactions" VALUES(2,5,1);
INSERT INTO "integer_reactions" VALUES(2,6,-1);
INSERT INTO "integer_reactions" VALUES(2,7,1);
INSERT INTO "integer_reactions" VALUES(2,8,-1);
INSERT INTO "integer_reactions" VALUES(2,9,1);
INSERT INTO "integer_reactions" VALUES(2,10,-1);
INSERT INTO "integer_reactions" VALUES(2,11,1);
INSERT INTO "integer_reactions" VALUES(2,12,-1);
INSERT INTO "integer_reactions" VALUES(2,13,1);
INSERT INTO "integer_reactions" VALUES(2,14,-1);
INSERT INTO "integer_reactions" VALUES(2,15,1);
INSERT INTO "integer_reactions" VALUES(2,16,-1);
INSERT INTO "integer_reactions" VALUES(2,17,1);
INSERT INTO "integer_reactions" VALUES(2,18,-1);
INSERT INTO "integer_reactions" VALUES(2,19,1);
INSERT INTO "integer_reactions" VALUES(2,20,-1);
INSERT INTO "integer_reactions" VALUES(2,21,1);
INSERT INTO "integer_reactions" VALUES(2,22,-1);
INSERT INTO "integer_reactions" VALUES(2,23,1);
INSERT INTO "integer_reactions" VALUES(2,24,-1);
INSERT INTO "integer_reactions" VALUES(2,25,1);
INSERT INTO "integer_reactions" VALUES(2,26,-1);
INSERT INTO "integer_reactions" VALUES(2,27,1);
INSERT INTO "integer_reactions" VALUES(2,28,-1);
INSERT INTO "integer_reactions" VALUES(2,29,1);
INSERT INTO "integer_reactions" VALUES(2,30,-1);
INSERT INTO "integer_reactions" VALUES(2,31,1);
INSERT INTO "integer_reactions" VALUES(2,32,-1);
INSERT INTO "integer_reactions" VALUES(2,33,1);
INSERT INTO "integer_reactions" VALUES(2,34,-1);
INSERT INTO "integer_reactions" VALUES(2,35,1);
INSERT INTO "integer_reactions" VALUES(2,36,-1);
INSERT INTO "integer_reactions" VALUES(2,37,1);
INSERT INTO "integer_reactions" VALUES(2,38,-1);
INSERT INTO "integer_reactions" VALUES(2,39,1);
INSERT INTO "integer_reactions" VALUES(2,40,-1);
INSERT INTO "integer_reactions" VALUES(2,41,1);
INSERT INTO "integer_reactions" VALUES(2,42,-1);
INSERT INTO "integer_reactions" VALUES(2,43,1);
INSERT INTO "integer_reactions" VALUES(2,44,-1);
INSERT INTO "integer_reactions" VALUES(2,45,1);
INSERT INTO "integer_reactions" VALUES(2,46,-1);
INSERT INTO "integer_reactions" VALUES(2,47,1);
INSERT INTO "integer_reactions" VALUES(2,48,-1);
INSERT INTO "integer_reactions" VALUES(2,49,1);
INSERT INTO "integer_reactions" VALUES(2,50,-1);
INSERT INTO "integer_reactions" VALUES(2,51,1);
INSERT INTO "integer_reactions" VALUES(2,52,-1);
INSERT INTO "integer_reactions" VALUES(2,53,1);
INSERT INTO "integer_reactions" VALUES(2,54,-1);
INSERT INTO "integer_reactions" VALUES(2,55,1);
INSERT INTO "integer_reactions" VALUES(2,56,-1);
INSERT INTO "integer_reactions" VALUES(2,57,1);
INSERT INTO "integer_reactions" VALUES(2,58,-1);
INSERT INTO "integer_reactions" VALUES(2,59,1);
INSERT INTO "integer_reactions" VALUES(2,60,-1);
INSERT INTO "integer_reactions" VALUES(2,61,1);
INSERT INTO "integer_reactions" VALUES(2,62,-1);
INSERT INTO "integer_reactions" VALUES(2,63,1);
INSERT INTO "integer_reactions" VALUES(2,64,-1);
INSERT INTO "integer_reactions" VALUES(2,65,1);
INSERT INTO "integer_reactions" VALUES(2,66,-1);
INSERT INTO "integer_reactions" VALUES(2,67,1);
INSERT INTO "integer_reactions" VALUES(2,68,-1);
INSERT INTO "integer_reactions" VALUES(2,69,1);
INSERT INTO "integer_reactions" VALUES(2,70,-1);
INSERT INTO "integer_reactions" VALUES(2,71,1);
INSERT INTO "integer_reactions" VALUES(2,72,-1);
INSERT INTO "integer_reactions" VALUES(2,73,1);
INSERT INTO "integer_reactions" VALUES(2,74,-1);
INSERT INTO "integer_reactions" VALUES(2,75,1);
INSERT INTO "integer_reactions" VALUES(2,76,-1);
INSERT INTO "integer_reactions" VALUES(2,77,1);
INSERT INTO "integer_reactions" VALUES(2,78,-1);
INSERT INTO "integer_reactions" VALUES(2,79,1);
INSERT INTO "integer_reactions" VALUES(2,80,-1);
INSERT INTO "integer_reactions" VALUES(2,81,1);
INSERT INTO "integer_reactions" VALUES(2,82,-1);
INSERT INTO "integer_reactions" VALUES(2,83,1);
INSERT INTO "integer_reactions" VALUES(2,84,-1);
INSERT INTO "integer_reactions" VALUES(2,85,1);
INSERT INTO "integer_reactions" VALUES(2,86,-1);
INSERT INTO "integer_reactions" VALUES(2,87,1);
INSERT INTO "integer_reactions" VALUES(2,88,-1);
INSERT INTO "integer_reactions" VALUES(2,89,1);
INSERT INTO "integer_reactions" VALUES(2,90,-1);
INSERT INTO "integer_reactions" VALUES(2,91,1);
INSERT INTO "integer_reactions" VALUES(2,92,-1);
INSERT INTO "integer_reactions" VALUES(2,93,1);
INSERT INTO "integer_reactions" VALUES(2,94,-1);
INSERT INTO "integer_reactions" VALUES(2,95,1);
INSERT INTO "integer_reactions" VALUES(2,96,-1);
INSERT INTO "integer_reactions" VALUES(2,97,1);
INSERT INTO "integer_reactions" VALUES(2,98,-1);
INSERT INTO "integer_reactions" VALUES(2,99,1);
INSERT INTO "integer_reactions" VALUES(2,100,-1);
INSERT INTO "integer_reactions" VALUES(2,101,1);
INSERT INTO "integer_reactions" VALUES(2,102,-1);
INSERT INTO "integer_reactions" VALUES(2,103,1);
INSERT INTO "integer_reactions" VALUES(2,104,-1);
INSERT INTO "integer_reactions" VALUES(2,105,1);
INSERT INTO "integer_reactions" VALUES(2,106,-1);
INSERT INTO "integer_reactions" VALUES(2,107,1);
INSERT INTO "integer_reactions" VALUES(2,108,-1);
INSERT INTO "integer_reactions" VALUES(2,109,1);
INSERT INTO "integer_reactions" VALUES(2,110,-1);
INSERT INTO "integer_reactions" VALUES(2,111,1);
INSERT INTO "integer_reactions" VALUES(2,112,-1);
INSERT INTO "integer_reactions" VALUES(2,113,1);
INSERT INTO "integer_reactions" VALUES(2,114,-1);
INSERT INTO "integer_reactions" VALUES(2,115,1);
INSERT INTO "integer_reactions" VALUES(2,116,-1);
INSERT INTO "integer_reactions" VALUES(2,117,1);
INSERT INTO "integer_reactions" VALUES(2,118,-1);
INSERT INTO "integer_reactions" VALUES(2,119,1);
INSERT INTO "integer_reactions" VALUES(2,120,-1);
INSERT INTO "integer_reactions" VALUES(2,121,1);
INSERT INTO "integer_reactions" VALUES(2,122,-1);
INSERT INTO "integer_reactions" VALUES(2,123,1);
INSERT INTO "integer_reactions" VALUES(2,124,-1);
INSERT INTO "integer_reactions" VALUES(2,125,1);
INSERT INTO "integer_reactions" VALUES(2,126,-1);
INSERT INTO "integer_reactions" VALUES(2,127,1);
INSERT INTO "integer_reactions" VALUES(2,128,-1);
INSERT INTO "integer_reactions" VALUES(2,129,1);
INSERT INTO "integer_reactions" VALUES(2,130,-1);
INSERT INTO "integer_reactions" VALUES(2,131,1);
INSERT INTO "integer_reactions" VALUES(2,132,-1);
INSERT INTO "integer_reactions" VALUES(2,133,1);
INSERT INTO "integer_reactions" VALUES(2,134,-1);
INSERT INTO "integer_reactions" VALUES(2,135,1);
INSERT INTO "integer_reactions" VALUES(2,136,-1);
INSERT INTO "integer_reactions" VALUES(2,137,1);
INSERT INTO "integer_reactions" VALUES(2,138,-1);
INSERT INTO "integer_reactions" VALUES(2,139,1);
INSERT INTO "integer_reactions" VALUES(2,140,-1);
INSERT INTO "integer_reactions" VALUES(2,141,1);
INSERT INTO "integer_reactions" VALUES(2,142,-1);
INSERT INTO "integer_reactions" VALUES(2,143,1);
INSERT INTO "integer_reactions" VALUES(2,144,-1);
INSERT INTO "integer_reactions" VALUES(2,145,1);
INSERT INTO "integer_reactions" VALUES(2,146,-1);
INSERT INTO "integer_reactions" VALUES(2,147,1);
INSERT INTO "integer_reactions" VALUES(2,148,-1);
INSERT INTO "integer_reactions" VALUES(2,149,1);
INSERT INTO "integer_reactions" VALUES(3,1,1);
INSERT INTO "integer_reactions" VALUES(3,2,-1);
INSERT INTO "integer_reactions" VALUES(3,3,1);
INSERT INTO "integer_reactions" VALUES(4,1,1);
INSERT INTO "integer_reactions" VALUES(4,2,-1);
INSERT INTO "integer_reactions" VALUES(4,3,1);
CREATE TABLE integer_topics (
	id INTEGER NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "integer_topics" VALUES(1);
INSERT INTO "integer_topics" VALUES(2);
INSERT INTO "integer_topics" VALUES(3);
INSERT INTO "integer_topics" VALUES(4);
CREATE TABLE text_reactions (
	topic INTEGER NOT NULL, 
	user_id INTEGER NOT NULL, 
	kind VARCHAR(40) NOT NULL, 
	PRIMARY KEY (topic, user_id, kind), 
	FOREIGN KEY(topic) REFERENCES text_topics (id)
);
INSERT INTO "text_reactions" VALUES(1,1,'👍');
INSERT INTO "text_reactions" VALUES(1,2,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(1,3,'👍');
INSERT INTO "text_reactions" VALUES(2,1,'👍');
INSERT INTO "text_reactions" VALUES(2,2,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,3,'👍');
INSERT INTO "text_reactions" VALUES(2,4,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,5,'👍');
INSERT INTO "text_reactions" VALUES(2,6,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,7,'👍');
INSERT INTO "text_reactions" VALUES(2,8,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,9,'👍');
INSERT INTO "text_reactions" VALUES(2,10,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,11,'👍');
INSERT INTO "text_reactions" VALUES(2,12,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,13,'👍');
INSERT INTO "text_reactions" VALUES(2,14,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,15,'👍');
INSERT INTO "text_reactions" VALUES(2,16,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,17,'👍');
INSERT INTO "text_reactions" VALUES(2,18,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,19,'👍');
INSERT INTO "text_reactions" VALUES(2,20,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,21,'👍');
INSERT INTO "text_reactions" VALUES(2,22,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,23,'👍');
INSERT INTO "text_reactions" VALUES(2,24,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,25,'👍');
INSERT INTO "text_reactions" VALUES(2,26,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,27,'👍');
INSERT INTO "text_reactions" VALUES(2,28,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,29,'👍');
INSERT INTO "text_reactions" VALUES(2,30,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,31,'👍');
INSERT INTO "text_reactions" VALUES(2,32,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,33,'👍');
INSERT INTO "text_reactions" VALUES(2,34,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,35,'👍');
INSERT INTO "text_reactions" VALUES(2,36,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,37,'👍');
INSERT INTO "text_reactions" VALUES(2,38,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,39,'👍');
INSERT INTO "text_reactions" VALUES(2,40,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,41,'👍');
INSERT INTO "text_reactions" VALUES(2,42,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,43,'👍');
INSERT INTO "text_reactions" VALUES(2,44,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,45,'👍');
INSERT INTO "text_reactions" VALUES(2,46,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,47,'👍');
INSERT INTO "text_reactions" VALUES(2,48,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,49,'👍');
INSERT INTO "text_reactions" VALUES(2,50,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,51,'👍');
INSERT INTO "text_reactions" VALUES(2,52,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,53,'👍');
INSERT INTO "text_reactions" VALUES(2,54,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,55,'👍');
INSERT INTO "text_reactions" VALUES(2,56,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,57,'👍');
INSERT INTO "text_reactions" VALUES(2,58,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,59,'👍');
INSERT INTO "text_reactions" VALUES(2,60,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,61,'👍');
INSERT INTO "text_reactions" VALUES(2,62,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,63,'👍');
INSERT INTO "text_reactions" VALUES(2,64,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,65,'👍');
INSERT INTO "text_reactions" VALUES(2,66,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,67,'👍');
INSERT INTO "text_reactions" VALUES(2,68,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,69,'👍');
INSERT INTO "text_reactions" VALUES(2,70,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,71,'👍');
INSERT INTO "text_reactions" VALUES(2,72,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,73,'👍');
INSERT INTO "text_reactions" VALUES(2,74,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,75,'👍');
INSERT INTO "text_reactions" VALUES(2,76,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,77,'👍');
INSERT INTO "text_reactions" VALUES(2,78,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,79,'👍');
INSERT INTO "text_reactions" VALUES(2,80,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,81,'👍');
INSERT INTO "text_reactions" VALUES(2,82,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,83,'👍');
INSERT INTO "text_reactions" VALUES(2,84,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,85,'👍');
INSERT INTO "text_reactions" VALUES(2,86,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,87,'👍');
INSERT INTO "text_reactions" VALUES(2,88,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,89,'👍');
INSERT INTO "text_reactions" VALUES(2,90,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,91,'👍');
INSERT INTO "text_reactions" VALUES(2,92,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,93,'👍');
INSERT INTO "text_reactions" VALUES(2,94,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,95,'👍');
INSERT INTO "text_reactions" VALUES(2,96,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,97,'👍');
INSERT INTO "text_reactions" VALUES(2,98,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,99,'👍');
INSERT INTO "text_reactions" VALUES(2,100,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,101,'👍');
INSERT INTO "text_reactions" VALUES(2,102,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,103,'👍');
INSERT INTO "text_reactions" VALUES(2,104,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,105,'👍');
INSERT INTO "text_reactions" VALUES(2,106,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,107,'👍');
INSERT INTO "text_reactions" VALUES(2,108,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,109,'👍');
INSERT INTO "text_reactions" VALUES(2,110,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,111,'👍');
INSERT INTO "text_reactions" VALUES(2,112,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,113,'👍');
INSERT INTO "text_reactions" VALUES(2,114,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,115,'👍');
INSERT INTO "text_reactions" VALUES(2,116,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,117,'👍');
INSERT INTO "text_reactions" VALUES(2,118,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,119,'👍');
INSERT INTO "text_reactions" VALUES(2,120,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,121,'👍');
INSERT INTO "text_reactions" VALUES(2,122,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,123,'👍');
INSERT INTO "text_reactions" VALUES(2,124,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,125,'👍');
INSERT INTO "text_reactions" VALUES(2,126,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,127,'👍');
INSERT INTO "text_reactions" VALUES(2,128,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,129,'👍');
INSERT INTO "text_reactions" VALUES(2,130,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,131,'👍');
INSERT INTO "text_reactions" VALUES(2,132,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,133,'👍');
INSERT INTO "text_reactions" VALUES(2,134,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,135,'👍');
INSERT INTO "text_reactions" VALUES(2,136,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,137,'👍');
INSERT INTO "text_reactions" VALUES(2,138,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,139,'👍');
INSERT INTO "text_reactions" VALUES(2,140,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,141,'👍');
INSERT INTO "text_reactions" VALUES(2,142,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,143,'👍');
INSERT INTO "text_reactions" VALUES(2,144,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,145,'👍');
INSERT INTO "text_reactions" VALUES(2,146,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,147,'👍');
INSERT INTO "text_reactions" VALUES(2,148,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(2,149,'👍');
INSERT INTO "text_reactions" VALUES(3,1,'👍');
INSERT INTO "text_reactions" VALUES(3,2,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(3,3,'👍');
INSERT INTO "text_reactions" VALUES(4,1,'👍');
INSERT INTO "text_reactions" VALUES(4,2,'0~a#b:1, c?%');
INSERT INTO "text_reactions" VALUES(4,3,'👍');
CREATE TABLE text_topics (
	id INTEGER NOT NULL, 
	PRIMARY KEY (id)
);
INSERT INTO "text_topics" VALUES(1);
INSERT INTO "text_topics" VALUES(2);
INSERT INTO "text_topics" VALUES(3);
INSERT INTO "text_topics" VALUES(4);
COMMIT;
