-- Shortens a user's text, and replaces control characters, which could add lines to a report.
create or replace function fencegate.printable(content text) returns text
    language sql immutable parallel safe
    return regexp_replace(left(content, 200) collate "C", '[[:cntrl:]]', ' ', 'g');
