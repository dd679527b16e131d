-- Only for the first release's fencegate.enter: a call that has waited for the upgrade keeps its text.
create or replace function fencegate.use_token(token text) returns text
    language sql volatile
    return fencegate.add_token(token);
