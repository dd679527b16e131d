-- The functions of this folder that programs may call.
grant execute on function fencegate.revision() to public;
