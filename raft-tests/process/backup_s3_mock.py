"""An S3 service and an instance metadata service on loopback, for backup_s3.rs. Prints their ports.

The directory in the first argument has the certificate, and two files that control the services:

    token      the only session token that S3 accepts, which the metadata service hands out; empty for no role
    throttle   "STATUS COUNT TEXT": S3 refuses the next COUNT requests whose path or user agent contains TEXT

Signatures are not verified.
"""

import json
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

HOME = Path(sys.argv[1])
OBJECTS, LOCK = {}, threading.Lock()
# Small, so that listings have several pages.
PAGE_ENTRIES = 3


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def respond(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        with LOCK:
            status, answer = self.answer(body, (HOME / "token").read_text())
        answer = answer if isinstance(answer, bytes) else answer.encode()
        self.send_response(status)
        self.send_header("content-length", len(answer))
        self.send_header("etag", '"1"')
        self.send_header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond


class Metadata(Handler):
    def answer(self, _, token):
        if self.command == "PUT":
            return 200, "session"
        if self.headers.get("x-aws-ec2-metadata-token") != "session":
            return 401, ""
        if not token:
            return 404, ""
        if self.path.endswith("/"):
            return 200, "role"
        # A key that has expired is not cached, so each change of the token shows at once.
        key = {"AccessKeyId": "id", "SecretAccessKey": "secret", "Token": token, "Expiration": "2020-01-01T00:00:00Z"}
        return 200, json.dumps(key)


def error(status, code):
    return status, f"<Error><Code>{code}</Code></Error>"


def listing(query):
    prefix, entries = query.get("prefix", ""), {}
    for key, data in OBJECTS.items():
        if key.startswith(prefix):
            name, slash, _ = key[len(prefix) :].partition("/")
            if slash and "delimiter" in query:
                entries[f"{prefix}{name}/"] = f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"
            else:
                time = "<LastModified>2026-01-01T00:00:00.000Z</LastModified>"
                entries[key] = f"<Contents><Key>{key}</Key><Size>{len(data)}</Size>{time}</Contents>"
    rest = sorted(key for key in entries if key > query.get("continuation-token", ""))
    page, end = rest[:PAGE_ENTRIES], "<IsTruncated>false</IsTruncated>"
    if page != rest:
        end = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{page[-1]}</NextContinuationToken>"
    return f"<ListBucketResult>{''.join(entries[key] for key in page)}{end}</ListBucketResult>"


class S3(Handler):
    def answer(self, body, token):
        status, count, text = (HOME / "throttle").read_text().split()
        if int(count) and text in self.path + self.headers.get("user-agent", ""):
            (HOME / "throttle").write_text(f"{status} {int(count) - 1} {text}")
            return error(int(status), "SlowDown")
        if self.headers.get("x-amz-security-token") != token:
            return error(400, "ExpiredToken")
        url = urlsplit(self.path)
        key, query = unquote(url.path)[1:].partition("/")[2], dict(parse_qsl(url.query, True))
        if "list-type" in query:
            return 200, listing(query)
        if "uploads" in query:
            OBJECTS[key] = b""
            return 200, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
        if "partNumber" in query:
            OBJECTS[key] += body
        elif "uploadId" in query:
            return 200, "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>"
        elif "delete" in query:
            for part in body.decode().split("<Key>")[1:]:
                OBJECTS.pop(part.partition("<")[0], None)
        elif self.command == "PUT":
            OBJECTS[key] = body
        elif self.command == "DELETE":
            OBJECTS.pop(key, None)
        elif key not in OBJECTS:
            return error(404, "NoSuchKey")
        else:
            first, _, last = self.headers.get("range", "bytes=0-")[6:].partition("-")
            return 200, OBJECTS[key][int(first) : int(last) + 1 if last else None]
        return 200, ""


s3, metadata = (ThreadingHTTPServer(("127.0.0.1", 0), handler) for handler in (S3, Metadata))
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(HOME / "s3.crt", HOME / "s3.key")
s3.socket = tls.wrap_socket(s3.socket, server_side=True, do_handshake_on_connect=False)
# pgBackRest drops its connections without closing TLS.
s3.handle_error = lambda *_: None
print(s3.server_port, metadata.server_port, flush=True)
threading.Thread(target=metadata.serve_forever, daemon=True).start()
s3.serve_forever()
