"""The files of a model on the hub come from one commit."""

import huggingface_hub

from manyhands._internal.model_names import ModelFiles, parse_pretrained


def test_a_branch_that_moves_does_not_mix_commits(tmp_path, monkeypatch):
    commits = iter(["a" * 40, "b" * 40])

    def download(repository, name, revision):
        return tmp_path / (next(commits) if revision == "main" else revision) / name

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    files = ModelFiles(parse_pretrained("hf:nobody/moving"), "nobody/moving")
    found = [files.find_config(), *files.find_weights(), *files.find_weights("model-00018.safetensors")]
    assert found == [
        tmp_path / ("a" * 40) / name for name in ("config.json", "model.safetensors", "model-00018.safetensors")
    ]
