"""`gan.evaluate`: its scores, its messages, and the training around it."""

import copy
import math
import os
import signal
from functools import cache, partial

import faults
import pytest
import torch
import torch.distributed as dist
from processes import run_once, wait_for
from sklearn.datasets import load_digits
from tiers import slow_except
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, interpolate, softplus
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.outside import tcp_bytes
from dance.distributed.members import Members
from dance.gan import attach
from dance.gan.scores.at_sites.board import Board

FLAT = nn.Flatten()
METHODS = {  # An automatic lag would follow the machine's load, and two runs would differ.
    "auto": {"pipeline": 0},
    "main site": {"pipeline": 0, "main_has_data": True},
    "ac-gan": {"method": "ac-gan"},
    "pipeline": {"method": "ac-gan", "pipeline": 2},
    "pipeline with main site": {"method": "ac-gan", "pipeline": 1, "main_has_data": True},
    "synchronous": {"method": "synchronous", "main_has_data": True},
    "local SGD": {"layout": "data-parallel"},
}


@cache
def digits():
    images = interpolate(torch.tensor(load_digits().images).float()[:, None] / 8 - 1, 16, mode="bilinear")
    return images[torch.randperm(len(images), generator=torch.Generator().manual_seed(0))]


class Replay(nn.Module):
    """Real images that stand in for a generator."""

    def __init__(self, images):
        super().__init__()
        self.images, self.count = images, 0

    def forward(self, noise):
        self.count += len(noise)
        return self.images[torch.arange(self.count - len(noise), self.count) % len(self.images)]


class Labelled(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 64), nn.BatchNorm1d(64), nn.Dropout(0.1))

    def forward(self, noise, labels):
        return (0.05 * (self.body(noise) + torch.randn(64)) + 0.4 * labels[:, None]).view(-1, 1, 8, 8)


def start(**options):
    """Returns a GAN, its generator, and a function that trains an epoch."""
    torch.manual_seed(0)
    g, d = Labelled(), nn.Sequential(FLAT, nn.Linear(64, 1))
    g_sgd, d_sgd = (torch.optim.SGD(each.parameters(), 0.01) for each in (g, d))
    gan = attach(g, d, g_sgd, d_sgd, codec="none", **options)
    torch.manual_seed(gan.rank)

    def train(data):
        loader = data and DataLoader(TensorDataset(*data), 10, shuffle=True)
        for (real, _), fake in gan.samples(loader, inputs=labelled_noise):
            for optimizer, sign, samples in ((d_sgd, 1, fake.detach()), (g_sgd, -1, fake)):
                optimizer.zero_grad()
                (softplus(-d(real)) + softplus(sign * d(samples))).mean().backward()
                optimizer.step()

    return gan, g, train


def labelled_noise(batch):
    return torch.randn(len(batch[1]), 4), batch[1]


def noise(real):
    return torch.randn(len(real), 64)


def site_data(rank, count=30):
    return 0.4 * rank + 0.05 * torch.randn(count, 1, 8, 8), torch.full((count,), rank)


def score(samples, held_out, inputs=noise, **options):
    gan, _, _ = start()
    try:
        options = {"count": len(samples), "features": FLAT} | options
        return gan.evaluate(held_out, inputs, generator=Replay(samples), **options).own
    finally:
        gan.close()


def test_kid_is_that_of_torchmetrics():
    from torchmetrics.image.kid import poly_mmd

    real, fake = digits()[:90], 0.8 * digits()[90:180]
    assert score(fake, real).kid == pytest.approx(float(poly_mmd(FLAT(real).double(), FLAT(fake).double())))


def test_spoiled_sets_rank_below_the_twin():
    images = digits() * torch.tensor([1.0, 0.5, 0.2]).view(3, 1, 1)
    judge = partial(score, held_out=images[:200], features=lambda batch: batch.mean(1))
    twin = images[200:600]
    best = judge(twin)
    assert best.coverage > 1 - 0.5**5 - 3 * best.coverage_error
    assert judge(twin[:10].repeat(40, 1, 1, 1)).coverage < 0.6  # each covers about 5 of 100
    assert judge(avg_pool2d(twin, 5, 1, 2)).kid > best.kid + 3 * best.kid_error
    assert judge(twin.flip(1)).colour > 10 * best.colour
    assert judge(twin * math.nan).kid == math.inf


@pytest.mark.parametrize("site", range(5))
def test_a_site_of_30_images_finds_copies_and_spares_unseen_images(site):
    train = digits()[300:].split(30)[site]
    judge = partial(score, held_out=digits()[-20:], train=train)
    assert judge(digits()[:200]).copies <= 0.05
    for copies in (train, train.flip(3), train.rot90(1, (2, 3)), train + 0.05 * torch.randn_like(train)):
        assert judge(copies).copies == 1


def test_too_few_images_are_named(caplog):
    assert score(digits()[:20], digits()[:20], train=digits()[:19]).copies is None
    assert score(digits()[:20], digits()[:9]) is None
    assert caplog.text.count("too few") == 2


def test_all_forms_of_images_give_equal_scores():
    images, labels = digits()[:50], torch.arange(50)
    dataset = TensorDataset(images, labels)
    records = [{"weight": torch.ones(10), "image": batch, "name": "x"} for batch in images.split(10)]
    forms = [images, images.split(7), (images, labels), dataset, DataLoader(dataset, 16), iter(records)]
    results = [score(digits()[50:100], form, lambda batch: torch.zeros(50)) for form in forms]
    assert len(set(results)) == 1


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"inputs": lambda real: avg_pool2d(real, 2)}, "uses the pixels"),
        ({"inputs": None}, "needs `inputs`"),
        ({"value_range": (0, 1)}, "from -1 to"),
        ({"held_out": torch.zeros(20, 1, 8, 8)}, "but the generator returns"),
        ({"held_out": torch.zeros(20, 1, 16, 16).byte()}, "no floating-point images"),
        ({"held_out": "photos"}, "FolderDataset"),
        ({"count": 3}, "10 to 5000"),
    ],
)
def test_mistakes_are_named(change, words):
    with pytest.raises(ValueError, match=words):
        score(digits()[:20], **{"held_out": digits()[:20]} | change)


def with_and_without(rank, options):
    weights, tables = [], []
    for evaluates in (False, True):
        gan, g, train = start(**options)
        data = site_data(rank) if rank or "main_has_data" in options else None
        for epoch in range(3):
            if evaluates:
                inputs = partial(lambda gan, batch: (gan.randn(len(batch[1]), 4), batch[1]), gan)
                tables.append(
                    gan.evaluate(data, inputs, features=FLAT, count=40, share=(rank, epoch) != (2, 2))
                )
            train(data)
        gan.close()
        weights.append([torch.get_rng_state(), *(g.state_dict().values() if rank == 0 else ())])
    return all(map(torch.equal, *weights)), tables


def averages(rank):
    """Only rank 0 has a usable average. Then one site sends wrong inputs, and one skips the call."""
    results = {}
    gan, _, train = start(method="ac-gan", pipeline=1)
    for name, wrap in WRAPPERS.items():
        average = wrap(Replay(0.8 * digits()[90:180])) if rank == 0 else nn.Identity()
        results[name] = gan.evaluate(digits()[:90], noise, generator=average, features=FLAT, count=90)
    data = site_data(rank) if rank else None
    try:
        results["error"] = list(
            gan.evaluate(data, noise if rank == 2 else labelled_noise, features=FLAT).sites
        )
    except ValueError as error:
        results["error"] = str(error)
    results["ask"] = gan.ask(lambda site: torch.full((2,), site), Tensor.tolist if rank == 2 else None)
    results["skip"] = rank == 1 or list(gan.evaluate(data, labelled_noise, features=FLAT).sites)
    train(data)
    results["skipped ask"] = rank == 1 or gan.ask(str, str.upper)
    gan.close()
    return results


WRAPPERS = {
    "plain": copy.copy,
    "compiled": partial(torch.compile, backend="eager"),
    "wrapped": torch.optim.swa_utils.AveragedModel,
    "bfloat16": lambda replay: Replay(replay.images.bfloat16()),
}


def at_ranks(rank, world):
    return {name: with_and_without(rank, options) for name, options in METHODS.items()} | averages(rank)


@pytest.mark.processes
@pytest.mark.parametrize("method", METHODS)
def test_all_ranks_get_one_table_and_train_as_without_it(method):
    results = [each[method] for each in run_once(at_ranks, 3)]
    sites = [0, 1, 2] if "main_has_data" in METHODS[method] else [1, 2]
    for rank, (is_unchanged, tables) in enumerate(results):
        assert is_unchanged
        assert [list(table.sites) for table in tables] == [sites, sites, sites[:-1]]
        assert list(map(str, tables)) == list(map(str, results[0][1]))
        assert (tables[-1].own is not None) == (rank in sites)
        assert tables[1].mean.colour < 0.05  # another site's label would give 0.2


@pytest.mark.processes
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_sites_score_the_average_of_rank_0(wrapper):
    expected = score(0.8 * digits()[90:180], digits()[:90]).kid
    kids = [row.kid for row in run_once(at_ranks, 3)[1][wrapper].sites.values()]
    assert kids == pytest.approx([expected] * 3, rel=0.02 if wrapper == "bfloat16" else 1e-3)


@pytest.mark.processes
def test_a_site_that_fails_or_skips_the_call_holds_up_nobody():
    hub, first, second = run_once(at_ranks, 3)
    assert hub["error"] == first["error"] == [1]
    assert "has failed at rank 0" in second["error"]
    assert hub["skip"] == second["skip"] == [2]


@pytest.mark.processes
def test_rank_0_alone_gets_the_answers_to_its_questions():
    hub, first, second = run_once(at_ranks, 3)
    assert (hub["ask"], first["ask"], second["ask"]) == ({1: None, 2: [2, 2]}, {}, {})
    assert hub["skipped ask"] == {2: "2"}


def join(port, node, count):
    os.environ["WORLD_SIZE"] = str(count)
    return Members(dist.TCPStore("127.0.0.1", port), node, range(count), timeout_s=faults.SILENCE_S)


def counts_bytes(port, node, say, hear):
    gan, _, _ = start(members=join(port, node, 2))
    image = torch.rand(1, 3, 256, 256)
    for count in (25, 1000):
        hear()
        before = tcp_bytes()
        images = image.expand(count, -1, -1, -1) if node else None
        gan.evaluate(images, noise, generator=Replay(image), features=lambda batch: batch[:, :, 0, :128])
        say(tcp_bytes() - before)
    gan.close()


@pytest.mark.processes
@pytest.mark.slow
def test_1000_samples_of_256_pixels_cost_under_2_mb_however_many_images_a_site_has():
    with faults.nodes(counts_bytes, 0, 1) as nodes:
        uploads = []
        for _ in range(2):
            nodes.tell(None, 0, 1)
            download, upload = nodes.next(0, 1)
            print(f"the hub has sent {download} bytes, and the site {upload}")
            assert download + upload < 2e6
            uploads.append(upload)
    assert abs(uploads[1] - uploads[0]) < 975 * 384 / 4  # heartbeats vary; this is two bits per feature


def with_faults(options, port, node, say, hear):
    gan, _, train = start(members=join(port, node, 3), **options)
    data = site_data(node) if node or "main_has_data" in options else None
    sites = []
    has_missed = gan.step > 0

    def inputs(batch):
        if node == 2 and gan.epoch == 1 and not has_missed:
            say("inside")
            hear()
        return labelled_noise(batch)

    while not {1, 2} <= set(sites):  # site 1 may miss the evaluation during which site 2 returns
        train(data)
        sites = list(gan.evaluate(data, inputs, features=FLAT, count=20).sites)
        if node < 2 and gan.epoch == 2:
            say(sites)
    gan.close()
    say(sites)


@pytest.mark.processes
@pytest.mark.parametrize(
    "method",
    [
        "pipeline",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("auto", "synchronous", "local SGD")),
    ],
)
def test_a_site_dies_within_the_call_and_is_scored_again_after_its_return(method):
    others = [0, 1] if method == "synchronous" else [1]
    with faults.nodes(partial(with_faults, METHODS[method]), 0, 1, 2) as nodes:
        assert nodes.next(2) == ["inside"]
        nodes.signal(signal.SIGKILL, 2)
        assert nodes.next(0, 1) == [others] * 2
        nodes.start(2)
        assert nodes.next(0, 1, 2) == [[*others, 2]] * 3


def ask_while_rank_0_returns(options, port, node, say, hear):
    members = join(port, node, 3)
    gan, _, train = start(members=members, **options)
    data = site_data(node)
    if hear() == "first":
        train(data)
        if node == 0:
            say("has trained")
            hear()
        train(data)
        say(gan.stats()["nodes"])
        wait_for(lambda: 0 in members.alive())
        gan.ask(lambda site: site, lambda question: question)
    answers = {}
    questions = []
    while not (answers or questions):
        train(data)
        answers = gan.ask(lambda site: -site, questions.append)
    gan.close()
    say(questions or sorted(answers))


@pytest.mark.processes
@pytest.mark.parametrize("method", slow_except(["local SGD", "synchronous"], "local SGD"))
def test_sites_await_no_question_of_a_rank_0_that_waits_to_be_admitted(method):
    with faults.nodes(partial(ask_while_rank_0_returns, METHODS[method]), 0, 1, 2) as nodes:
        nodes.tell("first", 0, 1, 2)
        assert nodes.next(0) == ["has trained"]
        nodes.signal(signal.SIGKILL, 0)
        assert nodes.next(1, 2) == [(1, 2)] * 2
        nodes.start(0)
        nodes.tell("second", 0)
        assert nodes.next(0, 1, 2) == [[1, 2], [-1], [-2]]


def with_late_site(port, node, say, hear):
    gan, _, train = start(members=join(port, node, 3), method="ac-gan", pipeline=1, patience_s=3)
    data = site_data(node) if node else None
    train(data)
    if node == 2:
        hear()
    say(2 in gan.evaluate(data, labelled_noise, features=FLAT, count=20).sites)
    gan.close()


@pytest.mark.processes
@pytest.mark.slow
def test_patience_leaves_a_late_site_out():
    with faults.nodes(with_late_site, 0, 1, 2) as nodes:
        assert nodes.next(0, 1) == [False, False]
        nodes.tell(None, 2)
        assert nodes.next(2) == [False]


def with_unequal_counts(port, node, say, hear):
    gan, _, train = start(members=join(port, node, 2), method="ac-gan")
    data = site_data(node) if node else None
    train(data)
    held_out = data and DataLoader(TensorDataset(*data), 10)
    counts = (25 if node else 1000, 30)
    scores = [gan.evaluate(held_out, labelled_noise, features=FLAT, count=count) for count in counts]
    gan.close()
    say([each.sites[1].kid for each in scores])


@pytest.mark.processes
def test_a_site_with_a_smaller_count_than_rank_0_scores_its_whole_batches():
    with faults.nodes(with_unequal_counts, 0, 1) as nodes:
        for unequal, equal in nodes.next(0, 1):
            assert unequal == equal


def test_previews_and_scores_undo_what_a_layer_does_in_eval_mode():
    class Merging(Replay):
        def train(self, mode=True):
            self.is_merged = not mode
            return super().train(mode)

    g, d = nn.Sequential(nn.Linear(64, 1).eval(), Merging(digits())), nn.Linear(1, 1)
    gan = attach(g, d, torch.optim.SGD(g.parameters()), torch.optim.SGD(d.parameters()))
    for call in (
        partial(gan.preview, torch.zeros(1, 64)),
        partial(gan.evaluate, digits()[:20], noise, features=FLAT),
    ):
        call()
        assert (g[0].training, g[1].training, g[1].is_merged) == (False, True, False)
    gan.close()


def test_a_rank_that_leaves_an_evaluation_during_an_outage_tells_its_peers_afterwards():
    class Store(dict):
        is_down = False

        def get_all(self, keys):
            if self.is_down:
                raise RuntimeError("no store")
            return [self[key] for key in keys]

        set = dict.__setitem__

    store = Store()
    with Board(1, store, None, None).meet(3, "gan.evaluate"):
        store.is_down = True
    assert store["milestone/1"] == "[3, 0]"
    store.is_down = False
    wait_for(lambda: store["milestone/1"] == "[3, 1]")
