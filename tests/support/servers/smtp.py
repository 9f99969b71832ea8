"""An SMTP server on loopback that keeps its mails, and refuses what a test tells it to."""

import email
import email.policy
import socketserver
import threading


class _Session(socketserver.StreamRequestHandler):
    def handle(self):
        accepted = []
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            verb = line[:4].decode().upper()
            address = line.decode().partition("<")[2].partition(">")[0]
            reply = self.server.replies.get(address if verb == "RCPT" else verb, "250 ok")
            if verb == "RCPT" and reply.startswith("2"):
                accepted.append(address)
            elif verb == "DATA":
                self.wfile.write(b"354 continue\r\n")
                data = b"".join(iter(self.rfile.readline, b".\r\n"))
                self.server.seen.append(email.message_from_bytes(data, policy=email.policy.default))
                if reply.startswith("2"):
                    self.server.mails += [(each, self.server.seen[-1]) for each in accepted]
                accepted = []
            self.wfile.write(f"{reply}\r\n".encode())


class SmtpServer(socketserver.ThreadingTCPServer):
    """``replies`` maps a recipient or a command to its reply. ``seen`` also has the refused mails."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Session)
        self.port = self.server_address[1]
        self.replies, self.mails, self.seen = {}, [], []

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=[0.01]).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    @property
    def recipients(self):
        return [recipient for recipient, _ in self.mails]
