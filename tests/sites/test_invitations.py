"""Invitation files, the names of sites, the hub's settings at a site, and signed keys of secure sums."""

from __future__ import annotations

import json
import re
import stat
from pathlib import Path
from typing import Any, get_args

import pytest
import torch

pytest.importorskip("asyncssh")

from dance.base import site_names
from dance.cli import main
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.named_settings import setting_types
from dance.gan.builtin.config.settings import CODEC_KINDS
from dance.gan.builtin.launch.hub_settings import INVITED_SETTINGS
from dance.gan.builtin.launch.invited import TrainParty
from dance.gan.one_shot.private.masks import Masks, sum_masked
from dance.sites import invitation
from dance.sites.plan import Plan

ADDRESS = "127.0.0.1:29500"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_any_name_gets_a_private_file_of_its_own_in_the_folder(tmp_path: Path) -> None:
    names = ["clinic-a", "Clinic A", "../up", "Hub", "Zürich/2", "$(x); [red]", "con", "a=b"]
    assert main(["invite", ADDRESS, *names, "--out", "keys", "--ranks", "a=b=3", "2"]) == 0
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert {path.parent.name for path in files} == {"keys"}
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    found = {each.name: each for each in map(invitation.read, files)}
    assert sorted(found) == sorted(["hub", *names])
    assert len({each.private_key for each in found.values()}) == len(found)
    assert found["hub"].ranks == {**dict.fromkeys(found, 2), "a=b": 3}


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["example.org", "c"], "HOST:PORT"),
        ([":29500", "c", "--out", "new"], "no host"),
        (["0.0.0.0:29500", "c", "--out", "new"], "no host"),
        ([ADDRESS, "c"], "exists"),
        (["hub.invitation"], "no site is named"),
        (["hub.invitation", "a"], "taken"),
        (["hub.invitation", "hub"], "taken"),
        (["hub.invitation", "c", "c"], "taken"),
        (["hub.invitation", "c", "line\nbreak"], "visible characters"),
        (["hub.invitation", "c", "--ranks", "0"], "--ranks"),
        (["hub.invitation", "c", "--ranks", "d=2"], "--ranks"),
        (["hub.invitation", "--withdraw", "c"], "not invited"),
        (["a.invitation", "c"], "only the hub's"),
        (["lost.invitation", "c"], "no such invitation"),
    ],
)
def test_a_wrong_command_changes_no_file(
    arguments: list[str], said: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["invite", ADDRESS, "a", "b"])
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert main(["invite", *arguments]) == 2
    assert said in capsys.readouterr().err
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_copy_by_mail_opens_and_becomes_private() -> None:
    main(["invite", ADDRESS, "a"])
    text, copy = Path("a.invitation").read_text(), Path("copy")
    for encoding in ("utf-8-sig", "utf-16"):
        copy.write_bytes(text.replace("\n", "\r\n").encode(encoding))
        assert invitation.read(copy) == invitation.read(Path("a.invitation"))
    copy.chmod(0o644)
    assert invitation.protect(copy) is None
    assert stat.S_IMODE(copy.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        (r"(?s).*", "", "line 1 column 1"),
        (r"(?s).*", "[]", "expected an object, got \\["),
        (r"(?s).*", lambda found: json.dumps(found[0]), "expected an object, got '"),
        (r'(?s)"listen.*', "", "line 5 column 3"),
        ('"hub",\n', '"hub"\n', "Expecting ','.* line 4 column 3"),
        ('"name"', "\u201cname\u201d", "line 3 column 3"),
        (r"\\n", "\n", "Invalid control character.* line 15 column 54"),
        (r"\\n", " ", "private_key: expected an Ed25519 key"),
        ("OPENSSH", "OPEN", "private_key: expected an Ed25519 key"),
        ('"dance invitation": 1', '"dance invitation": 2', "got 2; upgrade dance"),
        ('"dance invitation": 1,', "", "dance invitation: .* got None"),
        ('"address"', '"adress"', "unknown field 'adress'"),
        ('"address"', '"listen"', "'listen' comes twice"),
        (r'"network": \d+,', "", "missing required field `network`"),
        (r'"network": (\d+)', r'"network": "\1"', "network: expected a whole number, got '"),
        (r'"network": \d+', '"network": -1', "network: expected .* got -1"),
        (ADDRESS, "127.0.0.2", r"address: expected HOST:PORT.*127\.0\.0\.2"),
        (ADDRESS, f"https://{ADDRESS}", "address: expected HOST:PORT"),
        (ADDRESS, f" {ADDRESS}", "address: expected HOST:PORT"),
        (ADDRESS, ":29500", "address: .* has no host"),
        (f'"listen": "{ADDRESS}"', '"listen": "29500"', "listen: expected HOST:PORT"),
        ('"name": "hub"', '"name": "b"', "'b' is not among the keys"),
        ('"name": "hub"', '"name": "a"', "private_key: it does not belong to the entry 'a'"),
        ('"a": 1', '"a": "2"', "ranks: expected a whole number, got .*'a'"),
        ('"a": 1', '"a": 1.5', "ranks: .*'a': 1.5"),
        ('"a": 1', '"a": 0', "ranks: .* for 'a', got 0"),
        ('"a": 1', '"b": 1', "ranks: .* for 'a', got 0"),
        ('"a": "ssh-ed25519 AAAA', '"a": "ssh-ed25519 ', "keys: 'a': expected an Ed25519 key"),
        ('"hub": "ssh', '"centre": "ssh', "'hub' is not among the keys"),
        (r'"order": \[', '"order": [1, ', "order: .*expected a text"),
    ],
)
def test_a_faulty_invitation_names_the_line_or_field_and_never_the_key(
    before: str, after: Any, said: str
) -> None:
    path = invitation.create(Path(), ADDRESS, ["a"], {})["hub"]
    text = path.read_text()
    path.write_text(re.sub(before, after, text, count=before == r"(?s).*"))
    with pytest.raises(ValueError, match=rf"^hub\.invitation.*{said}") as caught:
        invitation.read(path)
    assert not any(line[:20] in str(caught.value) for line in json.loads(text)["private_key"].split()[4:-4])


def test_sorting_the_keys_changes_no_rank() -> None:
    path = invitation.create(Path(), ADDRESS, ["z", "a"], {})["hub"]
    for expected in (["hub", "z", "a"], ["hub", "z", "a", "b"]):
        path.write_text(json.dumps(json.loads(path.read_text()), sort_keys=True))
        assert [*invitation.read(path).keys] == expected
        main(["invite", str(path), "b"])


def test_a_site_with_a_new_key_keeps_its_place_and_its_ranks() -> None:
    main(["invite", ADDRESS, "a", "b", "--ranks", "a=2"])
    main(["invite", "hub.invitation", "a", "--withdraw", "a"])
    hub = invitation.read(Path("hub.invitation"))
    assert [(name, hub.ranks[name]) for name in hub.keys] == [("hub", 1), ("a", 2), ("b", 1)]


def test_a_withdrawal_through_a_link_reaches_the_hubs_file() -> None:
    main(["invite", ADDRESS, "a", "b", "--out", "keys"])
    Path("hub.invitation").symlink_to("keys/hub.invitation")
    main(["invite", "hub.invitation", "--withdraw", "a"])
    assert [*invitation.read(Path("keys/hub.invitation")).keys] == ["hub", "b"]


def test_a_hub_without_sites_does_not_wait(capsys: pytest.CaptureFixture[str]) -> None:
    main(["invite", ADDRESS, "a"])
    main(["invite", "hub.invitation", "--withdraw", "a"])
    assert main(["join", "hub.invitation", "-m", "unused"]) == 2
    assert "has no sites" in capsys.readouterr().err


def test_messages_name_the_sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "node 2 is lost; nodes 0, 1 and node 7; node-1 600, photos/node-1"
    assert site_names.add_site_names(text) == text
    (tmp_path / site_names.PLAN_FILE).write_bytes(
        Plan(ranks=["hub", r"a\1", "node 1"], withdrawn=["node 1"]).line()
    )
    monkeypatch.setenv(site_names.FOLDER_VARIABLE, str(tmp_path))
    expected = r"node 2 (node 1) is lost; nodes 0, 1 (hub, a\1) and node 7; a\1 600, photos/node-1"
    assert site_names.add_site_names(text) == expected
    assert site_names.get_withdrawn_ranks() == {2}


# ---- settings ----------------------------------------------------------------------------------------------


def party(name: str, **settings: Any) -> TrainParty:
    files = invitation.create(Path(f"keys-{len([*Path().iterdir()])}"), ADDRESS, ["a", "b", "c"], {})
    return TrainParty(files[name], RunConfig(**settings), settings, print)


def hub_plan(**settings: Any) -> Plan:
    ranks = ["hub", "a", "b", "c"]
    return Plan.parse(Plan(ranks=ranks, settings=party("hub", **settings).settings(ranks)).line())


def site(**settings: Any) -> TrainParty:
    Path("photos").mkdir(exist_ok=True)
    return party("a", data="photos", **settings)


def test_a_site_takes_no_free_text_that_could_be_a_path() -> None:
    """`validate` limits these to names. A new setting of free text must be added here, or stay local."""
    texts = {name for name in INVITED_SETTINGS if str in (hint := setting_types()[name], *get_args(hint))}
    codecs = {"codec", *(f"codecs.{kind}" for kind in CODEC_KINDS)}
    assert texts == {"model", "generator", "discriminator", "topology", *codecs}


@pytest.mark.parametrize(
    ("settings", "command"), [({}, "dance join FILE"), ({"fit": {"steps": 5}}, "dance fit FOLDER")]
)
def test_a_site_with_another_program_is_told_the_hubs(settings: dict[str, Any], command: str) -> None:
    with pytest.raises(ValueError, match=f"take part with `{command}"):
        site().check(Plan(settings=settings))


def test_the_hub_says_that_it_ignores_the_number_of_nodes(capfd: pytest.CaptureFixture[str]) -> None:
    job = party("hub", d_nodes=5)
    assert job.settings(["hub", "a", "b"])["train"]["d_nodes"] == 2
    assert "--d-nodes has no effect" in "".join(capfd.readouterr())


def test_a_site_takes_the_settings_and_keeps_its_paths() -> None:
    plan = hub_plan(rounds=7, codecs={"model": "int2"}, out="hubs", image_size=16, image_range=(0.0, 9.0))
    assert "hubs" not in json.dumps(plan.settings)
    config = site(out="own", image_size=8).config_for(plan)
    assert (config.algorithm, config.rounds, config.d_nodes) == ("experts", 7, 3)
    assert (config.codecs, config.image_range, config.experts.previews) == ({"model": "int2"}, (0, 9), True)
    assert (config.data, config.out, config.image_size, config.partition) == ("photos", "own", 8, "folders")


@pytest.mark.parametrize(
    "sent",
    [
        *({name: "elsewhere"} for name in ("data", "out", "resume", "links", "partition", "unknown")),
        *(
            {name: "module:function"}
            for name in ("model", "generator", "discriminator", "rounds", "algorithm")
        ),
        {"public_test": True},
        {"experts": {"plan": "none"}},
        {"epsilon": float("nan")},
    ],
    ids=str,
)
def test_a_site_refuses_paths_code_and_other_types(sent: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(sent))):
        site().config_for(Plan(settings={"train": {"rounds": 1, **sent}}))


def test_code_runs_only_where_the_site_names_it_too() -> None:
    plan = Plan(settings={"train": {"generator": "module:function"}})
    assert site(generator="module:function").config_for(plan).generator == "module:function"


@pytest.mark.parametrize(
    ("hubs", "own", "refused"),
    [
        ({"epsilon": 0.5}, {"epsilon": 1.0}, None),
        ({"epsilon": 8.0}, {}, None),
        ({"epsilon": 1.0, "secure_sums": True}, {"epsilon": 1.0, "secure_sums": True}, None),
        ({}, {"epsilon": 1.0}, "adds no noise"),
        ({"epsilon": 2.0}, {"epsilon": 1.0}, "--epsilon"),
        ({"epsilon": 2.0}, {"algorithm": "moments"}, "--epsilon"),
        ({"epsilon": 1.0, "delta": 1e-3}, {"epsilon": 1.0}, "--delta"),
        ({"epsilon": 1.0, "secure_sums": True}, {"epsilon": 1.0}, "--secure-sums"),
        ({"epsilon": 1.0}, {"epsilon": 1.0, "secure_sums": True}, "--secure-sums"),
        ({"rounds": 9}, {"rounds": 5}, "--rounds"),
        ({"codecs": {"model": "int2"}}, {"codecs": {"model": "int8"}}, "--codecs"),
        ({}, {"codecs": {"model": "int8"}}, "--codecs"),
    ],
    ids=str,
)
def test_a_sites_flags_are_conditions(hubs: dict[str, Any], own: dict[str, Any], refused: str | None) -> None:
    plan = hub_plan(**hubs)
    if refused is None:
        assert site(**own).config_for(plan).epsilon == hubs["epsilon"]
    else:
        with pytest.raises(ValueError, match=refused):
            site(**own).config_for(plan)


def test_the_hub_cannot_make_a_site_spend_epsilon_twice(tmp_path: Path) -> None:
    plan, job = hub_plan(epsilon=1.0), site(epsilon=1.0)
    job.begin(plan, tmp_path)
    assert job.restarts == 0
    with pytest.raises(DanceError, match="again"):
        job.check(plan)


@pytest.mark.parametrize(
    ("folders", "nodes"), [(["test"], 1), (["test", "node-1"], 1), (["test", "train"], 2), (["cats"], 2)]
)
def test_a_hub_with_images_trains_on_them(folders: list[str], nodes: int) -> None:
    for name in folders:
        Path("photos", name).mkdir(parents=True)
    assert party("hub", data="photos").num_ranks("hub", 1) == nodes


@pytest.mark.parametrize("other", ["cats/0.png", "0.png", "README.txt"])
def test_a_hub_does_not_train_on_its_test_images(other: str) -> None:
    for path in (Path("photos/test/0.png"), Path("photos", other)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    with pytest.raises(ValueError, match=f"photos/{Path(other).parts[0]} .*photos/train"):
        party("hub", data="photos")


# ---- secure sums -------------------------------------------------------------------------------------------


def test_only_keys_that_different_invited_sites_have_signed_are_accepted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = invitation.create(Path(), ADDRESS, ["a", "b", "c"], {})
    files["stranger"] = invitation.create(Path("other"), ADDRESS, ["c"], {})["c"]
    monkeypatch.setenv(site_names.FOLDER_VARIABLE, ".")

    def masks_of(name: str) -> Masks:
        monkeypatch.setenv(site_names.INVITATION_VARIABLE, str(files[name]))
        return Masks()

    a, b, c = masks = [masks_of(name) for name in "abc"]
    for each in masks:
        each.agree([a.public_key, b.public_key, c.public_key])
    hidden = [each.apply(torch.tensor([float(k), -5.0]), 0) for k, each in enumerate(masks)]
    assert sum_masked(hidden).tolist() == [3.0, -15.0]
    swapped = masks_of("hub").public_key[:32] + c.public_key[32:]
    for third in (swapped, masks_of("stranger").public_key, masks_of("b").public_key):
        with pytest.raises(DanceError, match="a key was replaced"):
            a.agree([a.public_key, b.public_key, third])


def test_an_error_does_not_show_a_private_key_that_was_saved_as_lines(tmp_path):
    path = invitation.create(tmp_path, "127.0.0.1:29500", ["a"], {})["a"]
    fields = json.loads(path.read_text())
    lines = fields["private_key"].splitlines()
    path.write_text(json.dumps(fields | {"private_key": lines}))
    with pytest.raises(ValueError, match="private_key: expected a text") as caught:
        invitation.read(path)
    assert not any(line[:8] in str(caught.value) for line in lines[1:-1])
