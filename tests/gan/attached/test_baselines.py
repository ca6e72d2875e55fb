"""The published rivals of AC-GAN and local SGD, against plain loops that compute the same in one process."""

from __future__ import annotations

import os
import signal
from copy import deepcopy
from functools import partial

import faults
import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from own_gans import adams, d_loss, descend, mlp
from processes import run_once, run_ranks, wait_for
from python_codecs import Halves
from simulated_ranks import on_gpu
from tiers import slow_except
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import dance
from dance.distributed.members import Members
from dance.gan import attach
from dance.gan.attached.ac_gan.sharing.swap import find_partner
from dance.gan.attached.base.graphs import Graphs
from dance.gan.attached.data_parallel.mean import convert_mean

METHODS = ("md-gan", "fl-gan", "gossip-gan")
RANKS, EPOCHS, STEPS, EVERY = 4, 2, 5, 2
RATE = 0.05
WIDTH = 4096  # which gives local SGD three shards
# Twenty steps round each weight below 1 a few times in float32, and the losses do not amplify that much.
ROUNDING = 1e-5


class AlwaysInt8(dance.policy.Policy):
    def choose(self, send):
        return "int8"


class Site:
    """Both networks, and the batches of one rank. Plain SGD has no state that a mean could leave behind."""

    def __init__(self, rank, width=8, dtype=torch.float32):
        torch.manual_seed(0)
        self.rank = rank
        self.dtype = dtype
        self.g = mlp(4, width, 3).to(dtype)
        self.d = mlp(3, width, 1).to(dtype)
        self.optimizers = [torch.optim.SGD(net.parameters(), RATE / width**0.5) for net in (self.g, self.d)]

    def draw(self, step, width):
        generator = torch.Generator("cpu").manual_seed(100 * self.rank + step)
        values = torch.randn(8, width, generator=generator, device="cpu") + self.rank
        return values.to(self.g[0].weight.device, self.dtype)

    def train(self, step, fake):
        descend(self.optimizers[1], d_loss(self.d(self.draw(step, 3)), self.d(fake.detach())))
        descend(self.optimizers[0], -self.d(fake).mean())

    def read(self, *, has_generator=True):
        generator = self.g.parameters() if has_generator else ()
        return parameters_to_vector([*generator, *self.d.parameters()]).detach().float()

    def write(self, vector):
        vector_to_parameters(vector.clone(), [*self.g.parameters(), *self.d.parameters()])


def train(rank, *, epochs=EPOCHS, width=8, dtype=torch.float32, has_hub=False, loop="samples", **options):
    site = Site(rank, width, dtype)
    gan = attach(site.g, site.d, *site.optimizers, **{"codec": "none", "every": EVERY} | options)
    torch.manual_seed(rank)
    for epoch in range(gan.epoch, epochs):
        loader = None if has_hub and rank == 0 else range(epoch * STEPS, (epoch + 1) * STEPS)
        if loop == "samples":
            for step, fake in gan.samples(loader, inputs=lambda step: site.draw(step, 4)):
                site.train(step, fake)
        else:
            for step in gan.batches(loader):
                site.train(step, site.g(site.draw(step, 4)))
    gan.average_networks()
    gan.close()
    has_generator = rank == 0 or gan.stats()["method"]["layout"] == "data-parallel"
    return {"weights": site.read(has_generator=has_generator), "history": gan.history, **gan.stats()}


def train_unequally(rank):
    """Only the last site trains up to a round, and the others end their epoch before it."""
    site = Site(rank)
    gan = attach(site.g, site.d, *site.optimizers, codec="none", every=2, **DEFERRING)
    for step in gan.batches(step for step in range(2 if rank == RANKS - 1 else 1)):
        site.train(step, site.g(site.draw(step, 4)))
    gan.close()
    return {"weights": site.read()}


def mix_plainly(get_matrix, ranks=range(RANKS), width=8, after_steps=(2, 4, 5, 7, 9, 10)):
    """The sites multiply their weights by a round's matrix; by default every `EVERY` steps of each epoch."""
    sites = [Site(rank, width) for rank in ranks]
    num_rounds = 0
    for step in range(EPOCHS * STEPS):
        for site in sites:
            site.train(step, site.g(site.draw(step, 4)))
        if step + 1 in after_steps:
            mixed = torch.tensor(get_matrix(num_rounds)).float() @ torch.stack(
                [site.read() for site in sites]
            )
            for site, vector in zip(sites, mixed, strict=True):
                site.write(vector)
            num_rounds += 1
    return [site.read() for site in sites]


def serve_plainly(after_discriminators=lambda sites, step: None, after_step=lambda sites, step: None):
    """One generator descends the mean of the losses at all sites' discriminators."""
    sites = [Site(rank) for rank in range(RANKS)]
    hub = sites[0]
    for step in range(EPOCHS * STEPS):
        pairs = [(site, hub.g(site.draw(step, 4))) for site in sites]
        for site, fake in pairs:
            descend(site.optimizers[1], d_loss(site.d(site.draw(step, 3)), site.d(fake.detach())))
        after_discriminators(sites, step)
        descend(hub.optimizers[0], sum(-site.d(fake).mean() for site, fake in pairs) / RANKS)
        after_step(sites, step)
    return [site.read(has_generator=site is hub) for site in sites]


def mix_discriminators(sites, matrix):
    mixed = matrix @ torch.stack([site.read(has_generator=False) for site in sites])
    for site, vector in zip(sites, mixed, strict=True):
        vector_to_parameters(vector.clone(), site.d.parameters())


DEFERRING = {"method": "fl-gan", "without": "closing_round"}
CASES = {
    "fl-gan, deferring": {**DEFERRING, "every": 3, "has_hub": True},
    "md-gan": {"method": "md-gan"},
    "md-gan, batches": {"method": "md-gan", "loop": "batches"},
    "md-gan, extra steps": {"method": "md-gan", "has_hub": True, "extra_steps": 2},
    "ac-gan, star": {"method": "ac-gan", "topology": dance.topology.star(RANKS), "every": 1},
    "ac-gan, complete": {"method": "ac-gan", "topology": "complete", "every": 1},
    "fl-gan": {"method": "fl-gan"},
    "fl-gan, hub": {"method": "fl-gan", "has_hub": True, "loop": "batches"},
    "shards": {"layout": "data-parallel", "width": WIDTH},
    "gossip-gan": {"method": "gossip-gan"},
    "gossip-gan, hub": {"method": "gossip-gan", "has_hub": True, "topology": dance.topology.star(3)},
    "gossip-gan, ring": {"method": "gossip-gan", "topology": "ring", "loop": "batches"},
}
CODECS = {"int8": "int8", "eden": "eden:bits=3", "Python": Halves(), "auto": "auto", "policy": AlwaysInt8()}


def train_cases(rank, _):
    results = {name: train(rank, **options) for name, options in CASES.items()}
    results["fl-gan, unequal"] = train_unequally(rank)
    results["fl-gan, weights"] = train(rank, method="fl-gan", weight=1.0 + rank)
    for method in METHODS:
        results[method, "none"] = train(rank, method=method, width=256)
        results[method, "bfloat16"] = train(rank, method=method, width=256, dtype=torch.bfloat16)
        results[method, "links"] = train(rank, method=method, width=256, links="1mbit")
        for name, codec in CODECS.items():
            results[method, name] = train(rank, method=method, width=256, codec=codec)
    return results


def get_results(case, field="weights"):
    return [results[case][field] for results in run_once(train_cases, RANKS)]


def assert_equal_but_for_rounding(weights, expected):
    torch.testing.assert_close(weights, expected, rtol=0, atol=ROUNDING)


@pytest.mark.processes
@pytest.mark.parametrize("case", ["md-gan", "md-gan, batches"])
def test_md_gan_equals_one_generator_against_discriminators_that_swap(case):
    def swap(sites, step):
        if (step + 1) % EVERY == 0:
            partners = [find_partner(rank, range(RANKS), step // EVERY) for rank in range(RANKS)]
            mix_discriminators(sites, torch.eye(RANKS)[partners])

    assert_equal_but_for_rounding(get_results(case), serve_plainly(after_step=swap))


@pytest.mark.processes
def test_md_gan_swaps_among_an_odd_number_of_sites_that_do_not_wait():
    assert get_results("md-gan, extra steps", "steps") == [EPOCHS * STEPS] * RANKS
    assert sum("swap" in codecs for codecs in get_results("md-gan, extra steps", "codecs")) >= 2


def test_swaps_are_between_disjoint_pairs_that_vary():
    sites = [1, 2, 4, 5, 7]
    swaps = [{site: find_partner(site, sites, swap) for site in sites} for swap in range(50)]
    for partners in swaps:
        assert [*partners.values()].count(None) == 1
        assert all(partners[partner] == site != partner for site, partner in partners.items() if partner)
    assert {partners[1] for partners in swaps} == {None, 2, 4, 5, 7}


@pytest.mark.processes
@pytest.mark.parametrize(
    ("case", "weights"),
    [
        ("ac-gan, star", [[1, 1, 1, 1], [1, 3, 0, 0], [1, 0, 3, 0], [1, 0, 0, 3]]),
        ("ac-gan, complete", [[1] * RANKS] * RANKS),
    ],
)
def test_the_discriminators_of_ac_gan_gossip_half_way_on_the_chosen_graph(case, weights):
    matrix = (torch.eye(RANKS) + torch.tensor(weights) / RANKS) / 2
    expected = serve_plainly(after_discriminators=lambda sites, _: mix_discriminators(sites, matrix))
    assert_equal_but_for_rounding(get_results(case), expected)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("case", "shares", "width"),
    [
        ("fl-gan", [1 / 4] * 4, 8),
        ("fl-gan, hub", [0, 1 / 3, 1 / 3, 1 / 3], 8),
        ("fl-gan, weights", [0.1, 0.2, 0.3, 0.4], 8),
        ("shards", [1 / 4] * 4, WIDTH),
    ],
)
def test_a_mean_equals_federated_averaging(case, shares, width):
    weights = get_results(case)
    assert_equal_but_for_rounding(weights, mix_plainly(lambda _: [shares] * RANKS, width=width))
    assert all(torch.equal(each, weights[0]) for each in weights)


@pytest.mark.processes
def test_without_closing_rounds_only_the_period_and_the_last_call_average():
    expected = mix_plainly(lambda _: [[0, 1 / 3, 1 / 3, 1 / 3]] * RANKS, after_steps=(3, 6, 9, 10))
    assert_equal_but_for_rounding(get_results("fl-gan, deferring"), expected)


@pytest.mark.processes
def test_a_round_that_is_due_at_one_site_has_the_networks_of_all():
    sites = [Site(rank) for rank in range(RANKS)]
    for site, step in [*((site, 0) for site in sites), (sites[-1], 1)]:
        site.train(step, site.g(site.draw(step, 4)))
    mean = torch.stack([site.read() for site in sites]).mean(0)
    assert_equal_but_for_rounding(get_results("fl-gan, unequal"), [mean] * RANKS)


@pytest.mark.processes
def test_a_site_of_fl_gan_sends_its_networks_once_in_each_round_and_shards_spare_the_hub():
    rounds = EPOCHS * 3
    nbytes = Site(0, 256).read().nbytes
    hub, *sites = get_results(("fl-gan", "none"), "bytes_sent")
    assert [sent / (rounds * nbytes) for sent in (hub / 3, *sites)] == pytest.approx([1] * RANKS, abs=0.15)
    sent = get_results("shards", "bytes_sent")
    assert max(sent) < 0.7 * 3 * rounds * Site(0, WIDTH).read().nbytes


@pytest.mark.processes
def test_gossip_gan_multiplies_the_weights_by_the_matrices_of_its_graph():
    ring = [
        [1 / 3, 1 / 3, 0, 1 / 3],
        [1 / 3, 1 / 3, 1 / 3, 0],
        [0, 1 / 3, 1 / 3, 1 / 3],
        [1 / 3, 0, 1 / 3, 1 / 3],
    ]
    assert_equal_but_for_rounding(get_results("gossip-gan, ring"), mix_plainly(lambda _: ring))
    pairs = dance.topology.random_matching(RANKS)
    assert_equal_but_for_rounding(get_results("gossip-gan"), mix_plainly(pairs.weights))


@pytest.mark.processes
def test_a_rank_without_data_gets_the_networks_of_the_first_gossiping_site():
    star = [[1 / 3, 1 / 3, 1 / 3], [1 / 3, 2 / 3, 0], [1 / 3, 0, 2 / 3]]
    sites = mix_plainly(lambda _: star, ranks=range(1, RANKS))
    assert_equal_but_for_rounding(get_results("gossip-gan, hub"), [sites[0], *sites])


@pytest.mark.processes
@pytest.mark.parametrize("codec", [*CODECS, "bfloat16"])
@pytest.mark.parametrize("method", METHODS)
def test_compressed_runs_stay_near_the_exact_one(method, codec):
    """Three bits leave a fifth of a change as its error, and a run that learns nothing would be 1 away."""
    exact = get_results((method, "none"))[0]
    start = Site(0, 256).read()
    error = (get_results((method, codec))[0] - exact).norm() / (exact - start).norm()
    assert 0 < error < 0.35
    if codec in ("int8", "eden", "Python", "policy"):
        assert (
            get_results((method, codec), "bytes_sent")[1]
            < 0.65 * get_results((method, "none"), "bytes_sent")[1]
        )
    history = get_results((method, codec), "history")[1]
    assert (history[-1]["step"], history[-1]["bytes"] > 0) == (EPOCHS * STEPS, True)


@pytest.mark.processes
@pytest.mark.parametrize("method", METHODS)
def test_a_site_sends_its_weights_over_an_emulated_link(method):
    """The last message may still be on its way when the last row is written."""
    history = get_results((method, "links"), "history")[1]
    assert history[-1]["seconds"] > 0.5 * 8 * history[-1]["bytes"] / 1e6


def resume(rank, folder):
    results = {}
    for method in METHODS:
        run = partial(train, rank, method=method, codec="int8")
        run(epochs=1, checkpoints=folder / method)
        results[method] = run(checkpoints=folder / method)["weights"], run()["weights"]
    return results


@pytest.mark.processes
def test_a_resumed_run_has_the_bits_of_an_uninterrupted_one(tmp_path):
    for results in run_ranks(resume, 3, tmp_path):
        for method, (resumed, uninterrupted) in results.items():
            assert torch.equal(resumed, uninterrupted), method


def train_methods(rank):
    return [train(rank, method=method, codec="int8", epochs=1)["weights"].cpu() for method in METHODS]


@pytest.mark.processes
@pytest.mark.slow
def test_simulated_gpus_compute_what_the_cpu_does():
    simulated_gpu.require()
    assert_equal_but_for_rounding(run_ranks(partial(on_gpu, train_methods), 3), run_ranks(train_methods, 3))


def train_compiled(rank):
    results = []
    for method in METHODS:
        site = Site(rank)
        site.d = torch.compile(site.d, backend="eager")
        gan = attach(site.g, site.d, *site.optimizers, method=method, codec="none", every=EVERY)
        for step, fake in gan.samples(range(STEPS), inputs=partial(site.draw, width=4)):
            site.train(step, fake)
        gan.close()
        plain = train(rank, method=method, epochs=1)["weights"]
        weights = site.read(has_generator=False)
        results.append((weights, plain[-len(weights) :]))
    return results


@pytest.mark.processes
@pytest.mark.slow
def test_a_compiled_discriminator_gets_the_same_weights():
    for results in run_ranks(train_compiled, 2):
        for compiled, plain in results:
            assert_equal_but_for_rounding(compiled, plain)


def train_as_member(method, victim, return_step, port, rank, say, hear, **options):
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(3), timeout_s=faults.SILENCE_S)
    site = Site(rank)
    site.write(site.read() + 10 * hear())
    gan = attach(site.g, site.d, *site.optimizers, method=method, every=EVERY, members=members, **options)
    for _ in range(gan.epoch, 4):
        for step, fake in gan.samples(range(STEPS), inputs=lambda step: site.draw(step, 4)):
            site.train(step, fake)
            if gan.is_late:
                continue
            if (rank, gan.step) == (victim, 3):
                say("trains")
                hear()
            if (rank, gan.step) == (1, return_step):
                say(gan.stats()["nodes"])
                wait_for(members.waiting)
    result = gan.step, gan.stats()["nodes"], site.read(has_generator=False).abs().max().item()
    gan.close()
    say(result)


def die_while_announcing(method, port, rank, say, hear):
    """Rank 0 tells only rank 1 the outcome of the second round with weights, and then dies."""
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(3), timeout_s=faults.SILENCE_S)
    networks = [torch.nn.Linear(1, 1, bias=False) for _ in range(2)]
    count = networks[0].weight.data.zero_()
    options = {"method": method, "every": EVERY, "members": members}
    if method == "gossip-gan":
        # In the second round rank 1 has no peer.
        pairs = [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]], [[0.5, 0, 0.5], [0, 1, 0], [0.5, 0, 0.5]]
        options["topology"] = dance.topology.from_matrix(pairs)
    gan = attach(*networks, *adams(*networks), **options)
    links = gan._role._mixer.links
    send = links.send

    def send_to_one(messages, **options):
        is_last = options.get("is_gossip", False) == (method == "fl-gan")
        if gan.step < 2 * EVERY or not is_last:
            send(messages, **options)
            return
        send({1: messages[1]}, **options)
        hear()

    if rank == 0:
        links.send = send_to_one
    for _ in gan.batches(range(4 * EVERY)):
        count += 1
        if (rank, gan.step) == (1, 2 * EVERY):
            say("is a round ahead")
    result = gan.step, gan.stats()["nodes"], count.item()
    gan.close()
    say(result)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("method", ["fl-gan", "gossip-gan"])
def test_a_rank_that_misses_the_end_of_a_round_loses_no_step(method):
    with faults.nodes(partial(die_while_announcing, method), 0, 1, 2) as running:
        assert running.next(1) == ["is a round ahead"]
        running.signal(signal.SIGKILL, 0)
        assert running.next(1, 2) == [(4 * EVERY, (1, 2), pytest.approx(4 * EVERY))] * 2


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "victim", "extra_steps"),
    [("md-gan", 2, 0), ("fl-gan", 0, 0), ("fl-gan", 2, 2), ("gossip-gan", 2, 0)],
)
@pytest.mark.parametrize("return_step", [2 * STEPS, 3 * STEPS - 1], ids=["first step", "last step"])
def test_a_killed_rank_is_dropped_and_returns_with_the_weights_of_a_peer(
    method, victim, extra_steps, return_step
):
    train = partial(train_as_member, method, victim, return_step, extra_steps=extra_steps)
    with faults.nodes(train, 0, 1, 2) as running:
        running.tell(0, 0, 1, 2)
        assert running.next(victim) == ["trains"]
        running.signal(signal.SIGKILL, victim)
        assert running.next(1) == [tuple(rank for rank in range(3) if rank != victim)]
        running.start(victim)
        running.tell(1, victim)  # its own weights are 10 away
        for step, nodes, largest_weight in running.next(0, 1, 2):
            assert (step, nodes) == (4 * STEPS, (0, 1, 2))
            assert largest_weight < 2


def count_beside_a_hub(victim, fatal_step, port, rank, say, hear):
    """Gossiping sites count their steps in a weight. The victim dies in the gossip after ``fatal_step``.

    If that is within the first epoch, the other site awaits its return.
    """
    os.environ["WORLD_SIZE"] = "3"
    members = Members(dist.TCPStore("127.0.0.1", port), rank, range(3), timeout_s=faults.SILENCE_S)
    networks = [torch.nn.Linear(1, 1, bias=False) for _ in range(2)]
    count = networks[0].weight.data.zero_()
    gan = attach(*networks, *adams(*networks), method="gossip-gan", codec="none", every=1, members=members)
    links = gan._role._mixer.links
    send = links.send

    def send_unless_fatal(messages, **options):
        if options.get("is_gossip") and gan.step == fatal_step:
            say("gossips")
            hear()
        send(messages, **options)

    if rank == victim and gan.step == 0:
        links.send = send_unless_fatal
    for _ in range(EPOCHS):
        for _ in gan.batches(range(STEPS) if rank else None):
            count += 1
            if fatal_step < STEPS and gan.step == fatal_step + 1 and rank != victim:
                say("goes on")
                wait_for(members.waiting)
    say(count.item())
    gan.close()


@pytest.mark.processes
@pytest.mark.parametrize("victim", slow_except([1, 2], 2))
@pytest.mark.parametrize("fatal_step", slow_except([STEPS, EPOCHS * STEPS], EPOCHS * STEPS))
def test_a_hub_without_data_gets_the_networks_although_a_site_dies_as_the_epoch_ends(victim, fatal_step):
    with faults.nodes(partial(count_beside_a_hub, victim, fatal_step), 0, 1, 2) as running:
        assert running.next(victim) == ["gossips"]
        running.signal(signal.SIGKILL, victim)
        assert running.next(0, 3 - victim) == [EPOCHS * STEPS] * 2


@pytest.mark.processes
@pytest.mark.slow
def test_a_returning_site_takes_the_networks_of_a_gossiping_site_and_not_those_of_the_hub():
    with faults.nodes(partial(count_beside_a_hub, 2, 2), 0, 1, 2) as running:
        assert running.next(2) == ["gossips"]
        running.signal(signal.SIGKILL, 2)
        assert running.next(1) == ["goes on"]
        running.start(2)
        assert running.next(0, 1, 2) == [EPOCHS * STEPS] * 3


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"method": "md-gan", "pipeline": 2}, "leave out pipeline"),
        ({"method": "md-gan", "topology": "ring"}, "needs gossip"),
        ({"topology": "random_matching"}, "fixed neighbours"),
        ({"method": "fl-gan", "topology": "ring"}, "needs gossip"),
        ({"method": "fl-gan", "layout": "model-parallel"}, "leave out the layout"),
        ({"method": "gossip-gan", "topology": "rink"}, "unknown topology 'rink'; choose from ring"),
        ({"method": "gossip-gan", "topology": 3}, "or a Topology, got 3"),
        (
            {"method": "gossip-gan", "topology": dance.topology.from_matrix([[1, 0], [0, 1]])},
            "the sites agree",
        ),
        ({"method": "gossip-gan", "batch_norm": "all-nodes"}, "cannot give batch_norm"),
    ],
)
def test_contradicting_options_are_refused(options, words):
    networks = mlp(4, 3), mlp(3, 1)
    with pytest.raises(ValueError, match=words):
        attach(*networks, *adams(*networks), **options)


def test_a_given_graph_loses_the_nodes_of_lost_sites_and_must_otherwise_fit():
    graphs = Graphs(dance.topology.ring(4))
    path = graphs.make([1, 2, 4], "ring")
    assert [path.neighbors(position) for position in range(3)] == [(1, 2), (0,), (0,)]
    with pytest.raises(ValueError, match="ring of 4, but the run has 3 ranks"):
        graphs.check_size(3)
    with pytest.raises(ValueError, match="ring of 4, but the run has 5 sites"):
        graphs.make(range(5), "ring")
    assert Graphs("one-peer-exponential").make(range(3), "ring").num_nodes == 3


def test_the_residuals_of_released_parts_join_into_one():
    feedback = {
        "residuals": {"weights_00002": torch.tensor([3.0, 4.0]), "weights_00000": torch.tensor([1.0])}
    }
    shared = {"weights": torch.arange(5.0), "is_moving": torch.tensor([1.0, 0.0, 1.0])}
    state = convert_mean({"shared": deepcopy(shared), "local": {"feedback": feedback}}, [1, 2, 2])
    torch.testing.assert_close(state, {"shared": shared, "residual": torch.tensor([1.0, 0.0, 0.0, 3.0, 4.0])})
