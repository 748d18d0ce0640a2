"""API keys of the shared server, and functions that read the engine's load and the access log."""

import datetime
import ipaddress
import json
import re
from pathlib import Path
from typing import Any

import httpx

from tests.serving.servers import KEY, Running
from tests.support.waiting import wait_until

LIMITED_KEY = "s3cret-" + "l" * 24
PRIVATE_KEY = "s3cret-" + "p" * 24
KEYS = f"""
- {{name: main, key: {KEY}}}
- {{name: limited, key: {LIMITED_KEY}, requests_per_minute: 2, tokens_per_minute: 60000}}
- {{name: private, key: {PRIVATE_KEY}}}
"""
SENTINEL = "sentinel of a prompt"


def requests_in(metrics: str) -> int:
    """Returns the number of requests that the engine runs, from vLLM's metrics."""
    [count] = re.findall(r"^vllm:num_requests_running\{.*\} (\S+)$", metrics, re.M)
    return int(float(count))


def wait_until_idle(client: httpx.Client, model: str) -> None:
    """Waits until the engine runs no requests. Sends short requests, because vLLM updates its metrics only in steps."""

    def is_idle() -> bool:
        short = {"model": model, "prompt": "hello", "max_tokens": 1}
        assert client.post("/v1/completions", json=short).status_code == 200
        return requests_in(client.get("/metrics").text) == 0

    wait_until(is_idle, "the engine is idle", timeout_s=60)


def logged(server: Running, request_id: str) -> dict[str, Any]:
    """Waits for the line of a request in the access log, and returns it."""

    def find_line() -> dict[str, Any] | None:
        texts = (file.read_text() for file in server.ray_dir.rglob("access_raylm_engine_*.log"))
        lines = (json.loads(line) for text in texts for line in text.splitlines(keepends=True) if line.endswith("\n"))
        return next((line for line in lines if line["request_id"] == request_id), None)

    return wait_until(find_line, f"{request_id} is in the access log")


def access_lines() -> list[dict[str, Any]]:
    """Returns the access log of all replicas on the Ray of this process."""
    import ray

    folder = Path(ray._private.worker._global_node.get_session_dir_path())
    texts = (file.read_text() for file in folder.glob("logs/serve/access_*.log"))
    return [json.loads(line) for text in texts for line in text.splitlines(keepends=True) if line.endswith("\n")]


def self_signed(folder: Path) -> tuple[Path, Path]:
    """Creates a certificate for 127.0.0.1 and its key."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "raylm test")])
    now = datetime.datetime.now(datetime.UTC)
    address = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(now).not_valid_after(now + datetime.timedelta(days=1))
    certificate = builder.add_extension(x509.SubjectAlternativeName([address]), critical=False).sign(
        key, hashes.SHA256()
    )
    (folder / "cert.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    plain = serialization.NoEncryption()
    pem = serialization.Encoding.PEM
    pkcs8 = serialization.PrivateFormat.PKCS8
    (folder / "key.pem").write_bytes(key.private_bytes(pem, pkcs8, plain))
    return folder / "cert.pem", folder / "key.pem"
