-- Returns a warning if a fence or a prefix looks like a pattern, such as tenant:* or tenant:{id}.
--
-- Such a name is valid, so this is never an error. Redis' hash tags also have braces, but they usually come
-- first, as in {billing}:daily, or contain a value, as in lock:{user:7}.
create or replace function fencegate.pattern_warning(fence_or_prefix text) returns text
    language sql stable parallel safe
    return case when fence_or_prefix ~* '[*]|%[sd]?$|<[a-z_]+>|[{]([a-z_]*id)?[}]|[{][a-z_]+[}]$' then format(
        '"%s" looks like a pattern, but fences and prefixes are taken literally. For the fences tenant:1, '
        'tenant:2 and so on, use a fence column or argument with the prefix "tenant:"', fence_or_prefix) end;
