"""Waiting requests can be woken by any thread, and no event between two waits is missed."""

import asyncio

import pytest

from murmur.coordinator.core.wakeups import ALL, PAGES, STEPS, Hub


def test_a_wake_reaches_only_requests_that_wait_under_the_name():
    async def wait() -> list[bool]:
        hub = Hub()
        hub.attach(asyncio.get_running_loop())
        hub.wake(["a"])  # nothing is waiting yet
        with hub.waiter("a") as a, hub.waiter("b") as b, hub.waiter(PAGES) as page:
            early = await a.wait(0.01)
            await asyncio.to_thread(hub.wake, ["a", "gone"])
            named = [await a.wait(60), await b.wait(0.01)]
            await asyncio.to_thread(hub.committed, 7)
            pages = [await page.wait(60), await b.wait(0.01)]
            await asyncio.to_thread(hub.wake, [ALL])
            return [early, *named, *pages, await b.wait(60)]

    assert asyncio.run(wait()) == [False, True, False, True, False, True]


def test_a_name_has_a_new_number_after_each_wake_of_it_or_of_all():
    hub = Hub()
    hub.wake(["a"])
    first = hub.last_wakeup("a")
    hub.wake(["b"])
    assert hub.last_wakeup("a") == first > hub.last_wakeup("c") == 0
    hub.wake([ALL])
    assert hub.last_wakeup("a") == hub.last_wakeup("b") == hub.last_wakeup("c") > first


def test_a_new_state_wakes_the_requests_for_steps_and_not_the_polls():
    async def wait() -> list[bool]:
        hub = Hub()
        hub.attach(asyncio.get_running_loop())
        with hub.waiter("a") as poll, hub.waiter("a", "a" + STEPS) as step:
            hub.wake_step_requests(["a"])
            moved = [await step.wait(60), await poll.wait(0.01)]
            hub.wake(["a"])
            return [*moved, await step.wait(60), await poll.wait(60)]

    assert asyncio.run(wait()) == [True, False, True, True]


@pytest.mark.parametrize("before", range(4))
def test_the_conductor_wakes_at_the_last_expected_message_even_if_it_came_while_counting(before: int):
    hub, woken = Hub(), list[bool]()
    for _ in range(before):
        hub.delivered()
    hub.expect(3)
    for _ in range(before, 3):
        woken.append(hub._work.is_set())
        hub.delivered()
    assert not any(woken) and hub._work.is_set()
