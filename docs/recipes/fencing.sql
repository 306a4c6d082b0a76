-- A PostgreSQL table that refuses the owners of expired locks.
--
-- A process can pause for longer than its lock lasts, and then continue as if it still had it. So
-- each row remembers the highest token that it has seen. Always use the same lock for a row.

CREATE TABLE accounts (
    id bigint PRIMARY KEY,
    balance bigint NOT NULL,
    token bigint NOT NULL DEFAULT 0
);

-- An error cannot be overlooked, unlike an UPDATE that matches no row. The trigger only protects
-- statements that set `token`, as the two functions below do.
CREATE FUNCTION refuse_old_token() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'the lock is lost: token % is older than %', NEW.token, OLD.token
        USING ERRCODE = 'lock_not_available';
END
$$;

CREATE TRIGGER fence BEFORE UPDATE ON accounts
    FOR EACH ROW WHEN (NEW.token < OLD.token) EXECUTE FUNCTION refuse_old_token();

-- A read stores the token too. After a plain SELECT, the previous owner could still write, and
-- the new owner would overwrite that update without having seen it.
CREATE FUNCTION read_balance(account bigint, lock_token bigint) RETURNS bigint LANGUAGE sql AS $$
    UPDATE accounts SET token = lock_token WHERE id = account RETURNING balance
$$;

CREATE FUNCTION write_balance(account bigint, new_balance bigint, lock_token bigint)
RETURNS bigint LANGUAGE sql AS $$
    UPDATE accounts SET balance = new_balance, token = lock_token WHERE id = account
    RETURNING balance
$$;
