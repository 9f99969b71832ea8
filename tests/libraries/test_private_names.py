"""Each private name that fencepost relies on still exists in its library.

Many are read with a default, such as ``getattr(..., None)``, so a rename would fail no other test.
"""

import ast
import asyncio
import contextvars
import functools
import importlib.util
import re
from pathlib import Path
from types import SimpleNamespace

import anyio.to_thread
import flask
import pytest
from asgiref import sync
from asgiref.local import Local

import fencepost
from fencepost._libraries import anyio as anyio_state
from fencepost._libraries import flask as flask_state
from fencepost._libraries.django import undocumented

SOURCE = Path(fencepost.__file__).parent
# A key is a module, with the class or function that must define the names.
NAMES = {
    "aiomysql.connection:Connection": "_writer _close_reason _password _ssl_context server_status",
    "anyio._backends._asyncio:CancelScope": "_child_scopes _host_task",
    "anyio._backends._asyncio:WorkerThread": "current_cancel_scope",
    "anyio._core._eventloop": "threadlocals",
    "asgiref.local": "_storage _data data thread_id",
    "asgiref.sync:AsyncToSync": "executors",
    "asgiref.sync:SyncToAsync": "_thread_sensitive thread_handler threadlocal current_task "
    "thread_sensitive_context context_to_thread_executor",
    "asyncio.events": "_get_running_loop _set_running_loop",
    "asyncio.selector_events:_SelectorTransport": "_sock",
    "asyncio.sslproto:SSLProtocol": "_transport",
    "asyncio.sslproto:_SSLProtocolTransport": "_closed _ssl_protocol",
    "asyncpg.connection:Connection": "_addr _config _transport is_in_transaction",
    "django.core.cache.backends.redis:RedisCache": "_cache _class",
    "django.core.cache.backends.redis:RedisCacheClient": "_get_connection_pool _lib _pool_class "
    "_pool_options _pools _servers",
    "django.db.backends.base.base:BaseDatabaseWrapper": "atomic_blocks closed_in_transaction "
    "commit_on_exit errors_occurred execute_wrappers get_new_connection in_atomic_block "
    "needs_rollback run_on_commit force_begin_transaction_with_broken_autocommit",
    "django.db.backends.sqlite3.base:DatabaseWrapper": "transaction_mode",
    "django.db.models.base:Model.save_base": "raw force_insert force_update using update_fields",
    "django.db.models.base:Model._save_table": "raw cls force_insert force_update using",
    "django.db.models.deletion:Collector": "data delete",
    "django.db.models.fields.related_descriptors:ForwardOneToOneDescriptor": "get_object",
    "django.db.models.query:QuerySet": "_db _raw_delete _result_cache",
    "django.db.models.sql.query:Query": "deferred_loading distinct_fields select_for_update",
    "django.db.transaction:Atomic": "_from_testcase",
    "django.db.utils:DatabaseErrorWrapper": "wrapper",
    "django.db.utils:DatabaseErrorWrapper.__exit__": "self",
    "django.dispatch.dispatcher:Signal": "_live_receivers",
    "django.tasks.base:TaskResult": "_return_value",
    "django.utils.connection:BaseConnectionHandler": "_connections thread_critical",
    "django.utils.timezone": "_active",
    "django.utils.translation.trans_real": "_active",
    "django_redis.cache:RedisCache": "_ignore_exceptions",
    "flask.globals": "_cv_app",
    "mysql.connector.abstracts:MySQLConnectionAbstract": "_autocommit",
    "pg8000.core:CoreConnection": "_backend_key_data _usock",
    "pg8000.core:_make_socket": "resp",
    "pg8000.dbapi:Connection": "_in_transaction",
    "pymysql.connections:Connection": "_result _rfile _sock server_status",
    "pymysql.connections:MySQLResult": "has_next",
    "sqlalchemy.dialects.postgresql.asyncpg": "_prepared_statement_cache",
    "sqlalchemy.dialects.postgresql.dml": "inferred_target_elements update_values_to_set",
    "sqlalchemy.engine.base:Connection": "_trans_context_manager",
    "sqlalchemy.engine.cursor:CursorResultMetaData": "_keys",
    "sqlalchemy.engine.default:DefaultDialect": "_on_connect_isolation_level",
    "sqlalchemy.engine.default:DefaultExecutionContext": "_expanded_parameters post_exec "
    "root_connection statement",
    "sqlalchemy.engine.events": "wrap_before_cursor_execute",
    "sqlalchemy.engine._row_cy:BaseRow": "_parent",
    "sqlalchemy.engine.row:Row": "_fields",
    "sqlalchemy.event.attr:_ClsLevelDispatch": "_clslevel",
    "sqlalchemy.ext.mutable:MutableBase": "_parents",
    "sqlalchemy.orm.attributes": "_AttributeImpl",
    "sqlalchemy.orm.session": "_new_sessionid _sessions",
    "sqlalchemy.orm.session:Session": "_before_attach _is_clean _merge _warn_on_events binds",
    "sqlalchemy.orm.session:SessionTransaction": "_connections",
    "sqlalchemy.orm.state:InstanceState": "_modified_event",
    "sqlalchemy.pool.base:Pool": "_creator _dialect _invalidate _invalidate_time _recycle",
    "sqlalchemy.pool.impl:QueuePool": "_dec_overflow _do_get _max_overflow _pool",
    "sqlalchemy.sql.dml:ValuesBase": "_multi_values _post_values_clause _select_names _values",
    "sqlalchemy.sql.lambdas:LambdaElement": "_resolved",
    "sqlalchemy.util.concurrency": "_AsyncIoGreenlet",
}
COMPILED = {"asyncpg.protocol.protocol": "_create_record", "atexit": "_run_exitfuncs"}
OF_SQLALCHEMY_2_0 = {"_ordered_values", "_Session__binds"}
PRIVATE = re.compile(r"(?<!\w)_[A-Za-z]\w*")


@functools.cache
def source_of(module):
    """Read a module without importing it, because some of Django's need settings."""
    package, *rest = module.split(".")
    folder = Path(importlib.util.find_spec(package).origin).parent
    return folder.joinpath(*rest).with_suffix(".py").read_text("utf-8")


def defined_in(tree):
    for node in ast.walk(tree):
        match node:
            case ast.Name(name, ast.Store()) | ast.Attribute(_, name, ast.Store()) | ast.arg(name):
                yield name
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name


def missing(place, edit=str):
    module, _, path = place.partition(":")
    tree = ast.parse(edit(source_of(module)))
    for name in filter(None, path.split(".")):
        tree = next(node for node in tree.body if getattr(node, "name", None) == name)
    return {*NAMES[place].split()} - {*defined_in(tree)}


@pytest.mark.parametrize("place", NAMES)
def test_library_defines_the_names(place):
    assert not missing(place)


def test_rename_is_noticed():
    assert missing("flask.globals", lambda text: text.replace("_cv_app", "_app")) == {"_cv_app"}


@pytest.mark.parametrize("module", COMPILED)
def test_compiled_module_defines_the_name(module):
    assert hasattr(importlib.import_module(module), COMPILED[module])


def test_each_private_name_in_libraries_is_checked():
    used = set()
    for path in (SOURCE / "_libraries").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            match node:
                case ast.Attribute(ast.Name("self" | "sys")):
                    pass
                case ast.Attribute(_, name) | ast.keyword(str(name)):
                    used.update(PRIVATE.findall(name))
                case ast.Constant(str(name)) if " " not in name and not name.startswith("anyio."):
                    used.update(PRIVATE.findall(name))
    checked = " ".join([*NAMES.values(), *COMPILED.values(), "_save_table"]).split()
    assert not used - {*checked} - OF_SQLALCHEMY_2_0


def test_patches_page_lists_each_use_of_frames_bytecode_and_the_collector():
    uses = re.compile(
        r"\b(?:gc|dis)\.\w+\(|_getframe|_current_frames|getrefcount|walk_tb|walk_stack"
        r"|\.(?:f_locals|f_globals|f_code|f_back|cr_frame|co_code|co_consts|co_names)\b"
    )
    text = (Path(__file__).parents[2] / "PATCHES.md").read_text("utf-8")
    section = text.partition("## Frames, bytecode and the garbage collector")[2].split("\n## ")[0]
    listed = tuple(f"{name}." for name in re.findall(r"`([\w.]+)`", section))
    paths = [path for path in SOURCE.rglob("*.py") if uses.search(path.read_text("utf-8"))]
    modules = [".".join(path.relative_to(SOURCE).parts) for path in paths]
    assert not [module for module in modules if not module.startswith(listed)]


@pytest.mark.parametrize("is_sensitive", [True, False])
async def test_call_of_sync_to_async_is_recognized(is_sensitive):
    def look():
        return undocumented.is_in_sync_to_async(), undocumented.calling_task(sync)

    async with sync.ThreadSensitiveContext():
        seen = await sync.sync_to_async(look, thread_sensitive=is_sensitive)()
    assert seen == (is_sensitive, asyncio.current_task())
    assert not undocumented.is_in_sync_to_async()


def test_renamed_handler_of_asgiref_raises_instead_of_deadlocking(monkeypatch):
    monkeypatch.delattr(sync.SyncToAsync, "thread_handler")
    with pytest.raises(AttributeError, match="thread_handler"):
        undocumented.is_in_sync_to_async()


def test_refusal_of_asgirefs_executor_is_recognized():
    async def get_executor():
        return sync.AsyncToSync.executors.current

    with pytest.raises(RuntimeError) as refusal:
        sync.async_to_sync(get_executor)().submit(print)
    assert undocumented.is_from_thread_executor(refusal.value)


def test_local_of_asgiref_is_read_directly():
    assert not isinstance(undocumented._reader_of(Local()), functools.partial)


async def test_thread_of_anyio_finds_its_task():
    task = await anyio.to_thread.run_sync(anyio_state.task_of_anyio_thread)
    assert task is asyncio.current_task()


def test_context_of_flask_is_found():
    with flask.Flask(__name__).app_context() as context:
        assert flask_state.live_app_context() is context


def test_copied_context_of_flask_is_live_only_until_its_teardown():
    context = flask.Flask(__name__).app_context()
    for _ in range(2):  # A streamed response pushes its context again.
        with context:
            copy = contextvars.copy_context()
            with context:
                assert copy.run(flask_state.live_app_context) is context
            assert copy.run(flask_state.live_app_context) is context
        assert copy.run(flask_state.live_app_context) is None


def test_context_of_flask_may_keep_one_token_under_another_name():
    context = SimpleNamespace(_flashes=[("info", "Saved")])
    with flask.globals._cv_app.set(context) as token:
        context.renamed = token
        assert flask_state.live_app_context() is context
        context.renamed = None
        assert flask_state.live_app_context() is None


def test_names_in_a_mapped_row():
    from sqlalchemy.orm import instrumentation

    manager = instrumentation.ClassManager
    assert (manager.MANAGER_ATTR, manager.STATE_ATTR) == ("_sa_class_manager", "_sa_instance_state")
