"""SQLAlchemy's ORM and pandas with their defaults. Each scenario must observe the same on the PostgreSQL port as on PostgreSQL."""

import datetime
import uuid
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pandas
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.orm import Mapped, mapped_column, relationship

from harness.clusters.postgres_cluster import PostgresCluster

TOKEN = uuid.UUID("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11")


class Base(orm.DeclarativeBase):
    pass


post_tags = sa.Table(
    "post_tags", Base.metadata,
    sa.Column("post_id", sa.ForeignKey("posts.id", ondelete="CASCADE"), primary_key=True),
    sa.Column("tag_id", sa.ForeignKey("tags.id"), primary_key=True),
)


class User(Base):
    __tablename__ = "user"
    __table_args__ = (sa.CheckConstraint("balance >= 0", name="solvent"),)

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(sa.String(30), index=True)
    email: Mapped[str | None] = mapped_column(unique=True)
    active: Mapped[bool] = mapped_column(server_default=sa.true())
    balance: Mapped[Decimal] = mapped_column(server_default="0")
    created: Mapped[datetime.datetime] = mapped_column(server_default=sa.func.now())
    settings: Mapped[Any] = mapped_column(JSONB, server_default="{}")
    boss_id: Mapped[int | None] = mapped_column(sa.ForeignKey("user.id", ondelete="SET NULL"))
    posts: Mapped[list[Post]] = relationship(back_populates="author", cascade="all, delete-orphan", order_by="Post.id")


class Post(Base):
    __tablename__ = "posts"
    __table_args__ = (sa.UniqueConstraint("author_id", "title"), sa.Index("by_day", "day", "score"))

    id: Mapped[int] = mapped_column(sa.BigInteger, sa.Identity(start=100), primary_key=True)
    author_id: Mapped[int] = mapped_column(sa.ForeignKey("user.id"))
    title: Mapped[str] = mapped_column(sa.Text)
    day: Mapped[datetime.date | None]
    score: Mapped[float] = mapped_column(default=0.5)
    price: Mapped[Decimal | None] = mapped_column(sa.Numeric(8, 2))
    image: Mapped[bytes | None]
    extra: Mapped[Any | None] = mapped_column(sa.JSON)
    author: Mapped[User] = relationship(back_populates="posts")
    tags: Mapped[list[Tag]] = relationship(secondary=post_tags, order_by="Tag.label")


class Tag(Base):
    __tablename__ = "tags"

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default=uuid.uuid4)
    label: Mapped[str] = mapped_column(unique=True, index=True)


def fill(session: orm.Session) -> Iterator[Any]:
    tags = [Tag(id=TOKEN, label="rust"), Tag(label="sql")]
    first = Post(title="first", day=datetime.date(2025, 3, 14), price=Decimal("1.5"), image=b"\0\xff", extra={"b": [1, "x"], "a": None}, tags=tags)
    ada = User(name="ada", email="ada@example.com", balance=Decimal("12.5"), settings={"theme": {"size": 3}}, posts=[first, Post(title="it's")])
    others = [User(name=f"user {number}", posts=[Post(title="hello", tags=tags[:1])]) for number in range(20)]
    session.add_all([ada, *others])
    session.flush()
    yield [(user.id, user.active, str(user.balance), user.settings, type(user.created)) for user in [ada, *others]]
    others[0].boss_id = ada.id
    session.commit()
    yield first.id, first.day, first.score, str(first.price), first.image, first.extra, first.author.name

    yield session.scalars(sa.insert(User).returning(User.id), [{"name": "bulk 1"}, {"name": "bulk 2"}]).all()
    session.execute(sa.insert(Tag), [{"label": "a"}, {"label": "b"}])
    session.commit()


def query(session: orm.Session) -> Iterator[Any]:
    for loader in [orm.selectinload, orm.joinedload]:
        session.expire_all()
        users = session.scalars(sa.select(User).options(loader(User.posts)).order_by(User.id).limit(2)).unique()
        yield [(user.name, [(post.title, [tag.label for tag in post.tags]) for post in user.posts]) for user in users]
    yield session.get_one(Tag, TOKEN).id
    yield session.query(User).filter(User.posts.any(Post.title == "hello")).count()
    yield session.execute(sa.select(User.name, sa.func.count(Post.id)).join(User.posts).group_by(User.name).order_by(User.name).limit(2)).all()
    yield session.scalars(sa.select(User.settings["theme"]).where(User.settings["theme"]["size"].as_integer() == 3)).all()
    yield session.execute(sa.select(Post.extra["b"][1].as_string(), Post.extra[("b", 0)]).where(Post.id == 100)).all()


def change(session: orm.Session) -> Iterator[Any]:
    raised = sa.update(User).where(User.id < 3).values(balance=User.balance + 1).returning(User.id, User.balance)
    yield sorted(map(str, session.execute(raised)))
    upsert = insert(User).values(name="Ada", email="ada@example.com")
    yield session.scalar(upsert.on_conflict_do_update(index_elements=[User.email], set_={"name": upsert.excluded.name}).returning(User.id))
    session.commit()

    for invalid in [User(name="x", email="ada@example.com"), User(name="x", balance=-1), Post(author_id=999, title="x"), Tag(label="sql")]:
        session.add_all([Tag(label="rolled back"), invalid])
        with pytest.raises(sa.exc.IntegrityError) as error:
            session.commit()
        session.rollback()
        yield type(error.value.orig).__name__

    session.delete(session.get(User, 1))
    yield sorted(session.scalars(sa.delete(Post).where(Post.id > 110).returning(Post.id)))
    session.commit()
    yield session.get_one(User, 2).boss_id
    yield [session.scalar(sa.select(sa.func.count()).select_from(table)) for table in Base.metadata.sorted_tables]


def reflect(engine: sa.Engine) -> Iterator[Any]:
    inspector = sa.inspect(engine)
    for name in sorted(inspector.get_table_names()):
        for column in inspector.get_columns(name):
            # Every string type is reported as `text`.
            kind = "TEXT" if isinstance(column["type"], sa.String) else str(column["type"])
            yield column["name"], kind, column["nullable"], column["autoincrement"], column["default"] is None, column.get("identity")
        yield inspector.get_pk_constraint(name), inspector.get_foreign_keys(name), inspector.get_unique_constraints(name)
        yield inspector.get_indexes(name), [check["name"] for check in inspector.get_check_constraints(name)]

    reflected = sa.Table("user", sa.MetaData(), autoload_with=engine)
    with engine.begin() as connection:
        yield connection.execute(reflected.insert().values(name="reflected")).inserted_primary_key


def models(engine: sa.Engine) -> Iterator[Any]:
    Base.metadata.create_all(engine)
    Base.metadata.create_all(engine)
    try:
        with orm.Session(engine) as session:
            for step in [fill, query, change]:
                yield from step(session)
        yield from reflect(engine)
    finally:
        Base.metadata.drop_all(engine)
    yield sa.inspect(engine).get_table_names()


def frames(engine: sa.Engine) -> Iterator[Any]:
    times = pandas.date_range("2024-01-01", periods=3, freq="37min", unit="us")
    frame = pandas.DataFrame({"Name": ["a", None, "it's 5%"], "unit price": [0.25, None, -1e20], "n": [1, 2, 2**40], "ok": True,
                              "at": times, "instant": times.tz_localize("UTC"), "day": times.date, "time": times.time})
    yield frame.to_sql("frame", engine)
    with pytest.raises(ValueError, match="already exists"):
        frame.to_sql("frame", engine)

    for mode in ["append", "replace", "append"]:
        yield frame.to_sql("frame", engine, if_exists=mode)
        for source in ["frame", "SELECT * FROM frame"]:
            read = pandas.read_sql(source, engine, index_col="index").sort_index()
            yield read.to_csv(), str(read.dtypes)
    yield sa.inspect(engine).get_indexes("frame")
    sa.Table("frame", sa.MetaData()).drop(engine)


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=2)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.mark.needs("postgres")
@pytest.mark.parametrize(("scenario", "driver"), [
    (models, "psycopg"),
    pytest.param(frames, "psycopg2", marks=pytest.mark.nightly),
    pytest.param(models, "psycopg2", marks=pytest.mark.nightly),
    pytest.param(frames, "psycopg", marks=pytest.mark.nightly),
])
def test_a_scenario_has_postgresqls_results(host, postgres, scenario, driver):
    observed = []
    for url in [f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres", host.url("jm0")]:
        engine = sa.create_engine(sa.make_url(url).set(drivername=f"postgresql+{driver}"))
        try:
            observed.append(list(scenario(engine)))
        finally:
            engine.dispose()

    expected, actual = observed
    assert [pair for pair in zip(actual, expected, strict=True) if pair[0] != pair[1]] == []


def test_rules_of_columns_with_the_names_of_secrets_are_reflected(host):
    engine = sa.create_engine(sa.make_url(host.url("jm0")).set(drivername="postgresql+psycopg"))
    try:
        with engine.begin() as connection:
            connection.execute(sa.text("CREATE TABLE logins (id int PRIMARY KEY, token text UNIQUE, password_age int DEFAULT 7)"))
        inspector = sa.inspect(engine)
        assert [column["default"] for column in inspector.get_columns("logins")] == [None, None, "7"]
        assert [key["column_names"] for key in inspector.get_unique_constraints("logins")] == [["token"]]
    finally:
        sa.Table("logins", sa.MetaData()).drop(engine, checkfirst=True)
        engine.dispose()
