-- The table now stores hashes of the nonces, and those who wait during the upgrade keep their places. A
-- session that has locked its row may be waiting for the upgrade, so that row is skipped, and expires.
update fencegate.waiter set nonce = left(encode(sha256(convert_to(nonce::text, 'UTF8')), 'hex'), 32)::uuid
 where ctid = any (array(select w.ctid from fencegate.waiter w for update skip locked));
