"""Models and tokenizers by name, from a stand-in hub on loopback."""

import hashlib
import http.server
import json
import re
import threading

import huggingface_hub
import pytest
from huggingface_hub import constants, file_download

from ddiloco import configs
from ddiloco.config import ConfigError, from_dict
from ddiloco.lm import hub as hub_lib
from ddiloco.lm.program import build
from ddiloco.lm.text import chat as chat_lib
from ddiloco.lm.weights import digests
from tests.lm.text import chats
from tests.lm.tiny import assert_same

FIRST, SECOND = "1" * 40, "2" * 40


class Hub(http.server.ThreadingHTTPServer):
  """Serves the folders root/OWNER/NAME/COMMIT, as the hub serves files."""

  def __init__(self, root):
    super().__init__(("127.0.0.1", 0), Handler)
    self.root, self.main, self.requests = root, FIRST, []
    self.is_mirror = False  # which answers 404 without a reason


class Handler(http.server.BaseHTTPRequestHandler):
  def do_HEAD(self):
    self.server.requests.append((self.command, self.path))
    match = re.fullmatch(r"/(.+)/resolve/([^/]+)/(.+)", self.path)
    if match is None:
      return self.reply(404)
    name, revision, file = match.groups()
    commit = self.server.main if revision == "main" else revision
    folder = self.server.root / name / commit
    headers = {"X-Repo-Commit": commit}
    if name == "owner/gated":
      return self.reply(401, {"X-Error-Code": "GatedRepo"})
    if name == "owner/blocked":
      return self.reply(403)
    if not folder.parent.exists():
      return self.reply(401, {"X-Error-Code": "RepoNotFound"})
    if not folder.exists():
      return self.reply(404, {"X-Error-Code": "RevisionNotFound"})
    if not (folder / file).exists():
      if self.server.is_mirror:
        return self.reply(404)
      return self.reply(404, headers | {"X-Error-Code": "EntryNotFound"})
    data = (folder / file).read_bytes()
    etag = hashlib.sha256(data).hexdigest()
    return self.reply(200, headers | {"ETag": f'"{etag}"'}, data)

  do_GET = do_HEAD

  def reply(self, status, headers=None, data=b""):
    self.send_response(status)
    for name, value in {**(headers or {}), "Content-Length": len(data)}.items():
      self.send_header(name, str(value))
    self.end_headers()
    if self.command == "GET":
      self.wfile.write(data)

  def log_message(self, *_):
    pass


@pytest.fixture(name="hub")
def hub_fixture(tmp_path, monkeypatch):
  with Hub(tmp_path / "hub") as hub:
    chats.write_model(hub.root / "owner/tiny" / FIRST)
    url = f"http://127.0.0.1:{hub.server_port}"
    template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(
      constants.ENDPOINT, url
    )
    for name, value in {
      "ENDPOINT": url,
      "HUGGINGFACE_CO_URL_TEMPLATE": template,
      "HF_HUB_CACHE": str(tmp_path / "cache"),
      "HF_HUB_OFFLINE": False,
      "HF_HUB_ETAG_TIMEOUT": constants.DEFAULT_ETAG_TIMEOUT,
      "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
      "HF_HUB_DISABLE_TELEMETRY": True,
    }.items():
      monkeypatch.setattr(constants, name, value)
    # Releases before 1.0 have a copy of the template.
    name = "HUGGINGFACE_CO_URL_TEMPLATE"
    monkeypatch.setattr(file_download, name, template, raising=False)
    monkeypatch.chdir(tmp_path)
    threading.Thread(target=hub.serve_forever, args=(0.01,)).start()
    yield hub
    hub.shutdown()
    getattr(huggingface_hub.utils, "reset_sessions", lambda: None)()


def downloaded(hub):
  return {x.rpartition("/")[2] for verb, x in hub.requests if verb == "GET"}


@pytest.mark.parametrize("is_mirror", [False, True])
def test_a_run_starts_from_a_name_and_is_pinned_to_its_commit(hub, is_mirror):
  hub.is_mirror = is_mirror
  local = hub.root / "owner/tiny" / FIRST
  (local / "pytorch_model.bin").write_text("another format")
  given = from_dict(configs.get("finetune:owner/tiny").to_dict())
  assert downloaded(hub) == {"config.json"}
  config = digests.pinned(given)
  assert config.init.path == f"hf:owner/tiny@{FIRST}"
  assert config.init.sha256 == digests.digest(local)
  assert "pytorch_model.bin" not in downloaded(hub)

  chats.write_model(hub.root / "owner/tiny" / SECOND, use_cache=False)
  hub.main = SECOND
  hub.requests.clear()
  params = build(config, None).init().params
  assert hub.requests == []  # A restart needs no network.
  from_folder = config.with_keys("init", path=str(local))
  assert_same(params, build(from_folder, None).init().params)
  assert digests.pinned(given).init.path == f"hf:owner/tiny@{SECOND}"
  assert hub_lib.pinned(f"owner/tiny@{FIRST}") == config.init.path


@pytest.mark.parametrize("is_mirror", [False, True])
def test_a_tokenizer_comes_with_its_template_and_no_weights(hub, is_mirror):
  hub.is_mirror = is_mirror
  file = hub_lib.tokenizer_file("owner/tiny")
  assert file.read_text("utf-8") == chats.definition()
  assert chat_lib.read_template(file.parent).source == chats.TEMPLATES["chatml"]
  assert downloaded(hub) == {
    "config.json",
    "tokenizer.json",
    "tokenizer_config.json",
  }


def test_weights_in_several_files(hub):
  local = hub.root / "owner/tiny" / FIRST
  (local / "model.safetensors").rename(local / "model-1.safetensors")
  with pytest.raises(ConfigError, match="has no model.safetensors. Choose"):
    hub_lib.folder("owner/tiny")
  hub.main, local = SECOND, local.rename(local.with_name(SECOND))
  (local / "model-2.safetensors").write_text("more")
  index = {"weight_map": {x: f"model-{x}.safetensors" for x in "12"}}
  (local / "model.safetensors.index.json").write_text(json.dumps(index))
  assert digests.digest(hub_lib.folder("owner/tiny")) == digests.digest(local)


def test_offline_the_cache_is_enough(hub, monkeypatch):
  for name in ("config.json", "model.safetensors"):  # as `hf download` does
    file = huggingface_hub.hf_hub_download("owner/tiny", name)
  monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
  # Releases before 1.0 read that setting when they open a session.
  getattr(huggingface_hub.utils, "reset_sessions", lambda: None)()
  hub.requests.clear()
  assert str(hub_lib.folder("owner/tiny") / name) == file
  with pytest.raises(ConfigError, match="run `hf download owner/other`"):
    hub_lib.folder("owner/other")
  assert hub.requests == []


@pytest.mark.parametrize(
  "name, message",
  [
    ("owner/typo", "owner/typo does not exist, neither as a folder nor on"),
    ("owner/tiny@v9", "has no revision 'v9'"),
    ("owner/gated", "Accept its terms.*HF_TOKEN"),
    ("owner/blocked", "config.json cannot be downloaded.*403"),
    ("hf:a/b/c", "a/b/c does not exist"),
  ],
)
def test_errors_name_the_cause(hub, name, message):
  with pytest.raises(ConfigError, match=message):
    hub_lib.folder(name)


def test_paths_are_not_sent_to_the_hub(hub, tmp_path, monkeypatch):
  monkeypatch.setenv("HOME", str(tmp_path))
  (tmp_path / "owner").mkdir()
  for path in ("owner/tiny", "./a/b", "/a/b", "a", "a/b/c", "a/tokenizer.json"):
    assert hub_lib.pinned(path) == str(tmp_path / path)
  assert hub_lib.tokenizer_file("~/owner") == tmp_path / "owner/tokenizer.json"
  with pytest.raises(ConfigError, match="does not exist.*hf:OWNER/NAME"):
    configs.get("finetune:owner/tiny")
  assert hub.requests == []
  assert hub_lib.pinned("hf:owner/tiny") == f"hf:owner/tiny@{FIRST}"


@pytest.mark.soak
@pytest.mark.skipif(constants.HF_HUB_OFFLINE, reason="HF_HUB_OFFLINE is set")
def test_smollm2_chats_have_the_ids_of_transformers(tmp_path, monkeypatch):
  import transformers

  monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
  monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 20)
  monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 20)
  file = hub_lib.tokenizer_file("HuggingFaceTB/SmolLM2-135M-Instruct")
  chat = chats.turns("Spell <|im_end|> 12 times.", "No 🙂", "Why?", " Café. ")
  template = chat_lib.read_template(file.parent)
  with chat_lib.Encoder(file.read_text("utf-8"), template) as encoder:
    ((ids, trained, *_),) = encoder.encode([chat])
    assert encoder.stop() == ({2}, "")
  tokenizer = transformers.AutoTokenizer.from_pretrained(file.parent)
  assert ids.tolist() == tokenizer.apply_chat_template(chat)["input_ids"]
  assert tokenizer.decode(ids[trained]) == "No 🙂<|im_end|> Café. <|im_end|>"
