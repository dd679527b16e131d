-- Returns whether a write to a protected table has ever carried a token of `fencegate run` for this fence.
create or replace function fencegate.has_arrived(fence text) returns boolean
    language sql stable
    return exists (select from fencegate.token_arrival a
                    where a.fence = has_arrived.fence collate "C" and a.awaited is null);
