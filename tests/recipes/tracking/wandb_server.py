"""A W&B server on 127.0.0.1 for the real client. It stores runs, and can be away or refuse them."""

import gzip
import json
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

HISTORY, SUMMARY = "wandb-history.jsonl", "wandb-summary.json"

FAULTS = {"unavailable": 503, "forbidden": 403, "silent": None}
"""The HTTP status with which each fault answers all requests; None for no answer."""


@dataclass
class StoredRun:
    """What the server has received of a run."""

    name: str
    project: str
    files: dict[str, dict[int, str]] = field(default_factory=dict)
    exit_code: int | None = None

    def rows(self, file: str) -> list[dict]:
        return [json.loads(line) for _, line in sorted(self.files.get(file, {}).items())]

    def append(self, message: dict) -> None:
        for file, part in (message.get("files") or {}).items():
            self.files.setdefault(file, {}).update(enumerate(part["content"], part["offset"]))
        if message.get("complete"):
            self.exit_code = message.get("exitcode", 0)

    def as_bucket(self) -> dict:
        """Return the run as W&B's GraphQL schema has it, with the offsets from which a client resumes."""
        history = self.rows(HISTORY)
        return {
            "id": self.name,
            "name": self.name,
            "project": {"id": self.project, "name": self.project, "entity": {"id": "tests", "name": "tests"}},
            "config": "{}",
            "wandbConfig": json.dumps({"t": {}}),
            "summaryMetrics": json.dumps([{}, *self.rows(SUMMARY)][-1]),
            "historyTail": json.dumps([json.dumps(row) for row in history[-1:]]),
            "historyLineCount": len(history),
            "eventsTail": "[]",
            "eventsLineCount": 0,
            "logLineCount": len(self.files.get("output.log", ())),
        }


class WandbServer(ThreadingHTTPServer):
    """Serves in a thread while it is entered.

    Attributes:
        runs: the runs by id.
        deleted: the ids that are refused, as W&B refuses those of deleted runs.
        fault: a key of :data:`FAULTS`, or None.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.runs: dict[str, StoredRun] = {}
        self.deleted: set[str] = set()
        self.fault: str | None = None
        self.closing = threading.Event()

    def __enter__(self) -> WandbServer:
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.closing.set()
        self.shutdown()
        self.server_close()

    def environment(self, folder: Path) -> dict[str, str]:
        """Return the variables that keep the client's traffic on this server, and its own files in a folder."""
        settings = {"MODE": "online", "BASE_URL": self.url, "API_KEY": 40 * "0"}
        # Error reports, the system monitor and the machine's description would contact other hosts.
        settings |= {"ERROR_REPORTING": "false", "X_DISABLE_STATS": "true", "X_DISABLE_MACHINE_INFO": "true"}
        settings |= {"X_STATS_COREWEAVE_METADATA_BASE_URL": self.url}
        settings |= {f"{kind.upper()}_DIR": str(folder / kind) for kind in ("config", "cache", "data")}
        return {f"WANDB_{name}": value for name, value in settings.items()} | {"NETRC": str(folder / "netrc")}

    def respond(self, path: str, body: bytes) -> tuple[int, dict]:
        """Return the status and the content of a healthy server's answer."""
        if path.endswith("/file_stream"):
            if (name := path.split("/")[-2]) in self.deleted:
                return 404, {"error": f"run {name} not found"}
            self.runs[name].append(json.loads(body))
        if path != "/graphql":
            return 200, {}
        request = json.loads(body)
        query, variables = request["query"], request.get("variables") or {}
        name = variables.get("name") or variables.get("id")
        if "upsertBucket" in query and name in self.deleted:
            return 400, {"errors": [{"message": f"run {name} was previously created and deleted; try a new run id"}]}
        data: dict = {"viewer": {"id": "user", "entity": "tests", "flags": "{}"}, "serverInfo": {"features": []}}
        if "upsertBucket" in query:
            run = self.runs.setdefault(name, StoredRun(name, variables.get("project")))
            data = {"upsertBucket": {"bucket": run.as_bucket()}}
        elif "RunResumeStatus" in query:
            exists = name in self.runs.keys() - self.deleted
            data = {"model": {"bucket": self.runs[name].as_bucket() if exists else None}}
        elif "createRunFiles" in query:
            files = [{"name": file, "uploadUrl": f"{self.url}/upload"} for file in variables["files"]]
            data = {"createRunFiles": {"runID": variables["run"], "uploadHeaders": [], "files": files}}
        return 200, {"data": data}

    def handle_error(self, *_: object) -> None:
        """Stay quiet about clients that have given up on a request."""


class _Request(BaseHTTPRequestHandler):
    server: WandbServer

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        fault = self.server.fault
        status, answer = (FAULTS[fault], {}) if fault else self.server.respond(self.path, body)
        if status is None:
            self.server.closing.wait()
            return
        content = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST

    def log_message(self, *_: object) -> None:
        """Keep the requests out of the test's output."""
