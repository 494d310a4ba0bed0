"""``after_commit=`` with real sessions of SQLAlchemy. The application's database is SQLite."""

import asyncio
import gc
import random
import weakref

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import clusterkit.sync
from clusterkit import ConfigError, Node, NoQuorum, UsageError, job
from clusterkit.jobs.transactions.sending import Sender
from clusterkit.testing import IsolatedJobs


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)


@job
def echo(number: int) -> int:
    return number


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/site.db", connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))  # for real savepoints
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
async def async_engine(engine, tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/site.db")
    yield engine
    await engine.dispose()


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        yield session


@pytest.fixture
def database(tmp_path):
    return f"sqlite:///{tmp_path}/jobs.db"


@pytest.fixture
def jobs(database):
    with clusterkit.sync.Node("blog", database=database) as node:
        yield node.jobs


@pytest.fixture
def _failing_store(monkeypatch):
    async def fail(self, jobs):
        raise NoQuorum("the store is down")

    monkeypatch.setattr(Sender, "store", fail)


def stored(jobs):
    return sorted(info.args[0] for info in jobs.list())


async def astored(node):
    return sorted([info.args[0] async for info in node.jobs.list()])


@pytest.mark.quick
def test_the_jobs_are_those_of_the_rows_that_the_database_has_kept(jobs, session):
    """One session is reused for random commits, rollbacks, closes, failed flushes and savepoints."""
    choose, savepoints = random.Random(1).choice, []
    for number in range(600):
        action = choose(
            ["add"] * 4 + ["nest"] * 3 + ["release", "undo", "fail", "commit", "commit", "rollback", "close"]
        )
        if action == "add":
            jobs.submit(echo, [number], after_commit=session)
            session.add(Row(id=number))
        elif action == "nest":
            savepoints.append(session.begin_nested())
        elif action in ("release", "undo") and savepoints:
            index = choose(range(len(savepoints)))
            (savepoints[index].commit if action == "release" else savepoints[index].rollback)()
            del savepoints[index:]
        elif action == "fail":
            with pytest.raises(IntegrityError), session.begin_nested():
                jobs.submit(echo, [-1], after_commit=session)
                session.add(Row(id="not a number"))
        elif action in ("commit", "rollback", "close"):
            getattr(session, action)()
            savepoints.clear()
    session.commit()
    kept = list(session.scalars(text("SELECT id FROM rows ORDER BY id")))
    assert len(kept) > 20
    assert stored(jobs) == kept


@pytest.mark.parametrize("is_scoped", [False, True])
def test_a_job_has_its_id_at_once_and_waits_for_its_own_session_only(jobs, engine, is_scoped):
    factory = sessionmaker(engine)
    session = scoped_session(factory) if is_scoped else factory()
    handle = jobs.submit(echo, [1], after_commit=session)
    with session.begin_nested():
        jobs.enqueue_many(echo, [(2,), (3,)], after_commit=session)
    with factory.begin() as other:
        assert not other.dispatch.after_commit
    assert stored(jobs) == []
    session.commit()
    assert stored(jobs) == [1, 2, 3]
    jobs.work(echo)
    assert handle.result(60) == jobs.handle(handle.id).result(60) == 1


def test_closing_without_a_commit_warns_and_a_rollback_does_not(jobs, session, caplog):
    jobs.submit(echo, [1], id="undone", after_commit=session)
    session.rollback()
    jobs.submit(echo, [2], id="forgotten", after_commit=session)
    session.close()
    session.commit()
    assert stored(jobs) == []
    assert "forgotten" in caplog.text
    assert "undone" not in caplog.text


def test_the_first_job_of_a_session_may_come_from_its_own_listener_of_before_commit(jobs, session):
    numbers = [2, 1]
    event.listen(session, "before_commit", lambda _: jobs.submit(echo, [numbers.pop()], after_commit=session))
    for expected in ([1], [1, 2]):
        session.commit()
        assert stored(jobs) == expected


def test_an_abandoned_session_is_freed(jobs, engine):
    session = Session(engine)
    jobs.submit(echo, [1], after_commit=session)
    reference = weakref.ref(session)
    del session
    jobs.counts()
    gc.collect()
    assert reference() is None


@pytest.mark.usefixtures("_failing_store")
def test_a_failure_of_the_store_names_the_jobs_and_leaves_the_session_usable(jobs, session, caplog):
    with pytest.raises(NoQuorum) as caught, session.begin():
        session.add(Row(id=1))
        jobs.submit(echo, [1], id="first", after_commit=session)
        jobs.submit(echo, [2], id="second", after_commit=session)
    for report in (caught.value.__notes__[-1], caplog.text):
        assert all(word in report for word in ("committed", "first", "second"))
    assert session.get(Row, 1) is not None
    session.commit()


def test_what_cannot_work_is_refused_with_the_remedy(jobs, engine, session):
    for wrong in (engine, sessionmaker(engine), True):
        with pytest.raises(TypeError, match="give the session"):
            jobs.submit(echo, [1], after_commit=wrong)
    with pytest.raises(TypeError, match="option of submit"):
        jobs.enqueue(echo, 1, after_commit=session)
    with pytest.raises(TypeError, match="is async"):
        jobs.submit(echo, [1], after_commit=AsyncSession())
    with pytest.raises(ConfigError, match="either"):
        jobs.submit(echo, [1], after_commit=session, connection=session)
    with pytest.raises(ConfigError, match="after_commit=session"):
        jobs.submit(echo, [1], connection=session)
    with pytest.raises(UsageError, match="autobegin"):
        jobs.submit(echo, [1], after_commit=Session(engine, autobegin=False))
    session.add(Row(id="not a number"))
    with pytest.raises(IntegrityError):
        session.flush()
    with pytest.raises(UsageError, match="rollback"):
        jobs.submit(echo, [1], after_commit=session)
    assert stored(jobs) == []


@pytest.mark.parametrize("is_scoped", [False, True])
async def test_an_async_commit_waits_for_the_store(database, async_engine, is_scoped):
    factory = async_sessionmaker(async_engine)
    session = async_scoped_session(factory, asyncio.current_task) if is_scoped else factory()
    async with Node("blog", database=database) as node:
        await node.jobs.submit(echo, [1], after_commit=session)
        await session.rollback()
        async with session.begin_nested():
            session.add(Row(id=2))
            await node.jobs.submit(echo, [2], after_commit=session)
        assert await astored(node) == []
        await session.commit()
        assert await astored(node) == [2]


async def test_a_cancelled_commit_still_stores_its_jobs(database, async_engine, monkeypatch):
    store, has_begun, may_end = Sender.store, asyncio.Event(), asyncio.Event()

    async def slowly(self, jobs):
        has_begun.set()
        await may_end.wait()
        await store(self, jobs)

    monkeypatch.setattr(Sender, "store", slowly)
    async with Node("blog", database=database) as node, AsyncSession(async_engine) as session:
        handle = await node.jobs.submit(echo, [1], after_commit=session)
        commit = asyncio.create_task(session.commit())
        await has_begun.wait()
        commit.cancel()
        await asyncio.wait([commit])
        may_end.set()
        node.jobs.work(echo)
        assert await handle.result(30) == 1


async def test_an_async_node_takes_a_blocking_session_in_any_thread(database, session):
    async with Node("blog", database=database) as node:
        await node.jobs.submit(echo, [1], after_commit=session)
        await asyncio.to_thread(session.commit)
        assert await astored(node) == [1]
        for number in range(2, 30):
            await node.jobs.submit(echo, [number], after_commit=session)
        session.commit()  # on the node's loop, just before it closes
    async with Node("blog", database=database) as node:
        assert await astored(node) == list(range(1, 30))


@pytest.mark.usefixtures("_failing_store")
async def test_no_failure_on_an_event_loop_is_silent(database, session, async_engine, caplog):
    async with Node("blog", database=database) as node, AsyncSession(async_engine) as other:
        await node.jobs.submit(echo, [1], after_commit=other)
        with pytest.raises(NoQuorum):
            await other.commit()
        await node.jobs.submit(echo, [2], id="unawaited", after_commit=session)
        session.commit()
    assert "unawaited" in caplog.text


async def test_a_commit_after_the_node_has_closed_raises(database, session, async_engine):
    async with AsyncSession(async_engine) as other:
        async with Node("blog", database=database) as node:
            await node.jobs.submit(echo, [1], after_commit=session)
            await node.jobs.submit(echo, [2], after_commit=other)
        with pytest.raises(UsageError, match="committed"):
            session.commit()
        with pytest.raises(UsageError, match="committed"):
            await other.commit()


@pytest.mark.parametrize("eager", [False, True])
def test_the_queue_of_a_test_honours_commits_and_rollbacks(session, eager):
    with IsolatedJobs(eager=eager) as queue, clusterkit.sync.Node("blog") as node:
        node.jobs.submit(echo, [1], after_commit=session)
        session.rollback()
        node.jobs.submit(echo, [2], after_commit=session)
        assert queue.enqueued() == []
        session.commit()
        assert [(info.args, info.state) for info in queue.enqueued()] == [([2], "done" if eager else "waiting")]


@pytest.mark.parametrize("eager", [False, True])
async def test_the_queue_of_an_async_test_does_too(session, async_engine, eager):
    async with IsolatedJobs(eager=eager), Node("blog") as node, AsyncSession(async_engine) as other:
        first = await node.jobs.submit(echo, [1], after_commit=other)
        await node.jobs.submit(echo, [2], after_commit=session)
        assert await astored(node) == []
        await other.commit()
        assert (await first.info()).state == ("done" if eager else "waiting")
        session.commit()
        assert await astored(node) == [1, 2]
