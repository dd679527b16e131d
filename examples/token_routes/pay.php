<?php
// A route in PHP 8 that writes under its caller's token: see docs/guide/passing-a-token.md.
$db = new PDO(getenv("DATABASE_DSN"));
try {
    $db->beginTransaction();
    $db->prepare("select fencegate.enter('billing', ?)")->execute([$_SERVER["HTTP_FENCING_TOKEN"] ?? null]);
    $db->prepare("update invoice set paid = true where id = ?")->execute([$_GET["id"]]);
    $db->commit();
    http_response_code(204);
} catch (PDOException $error) {
    $refusals = ["ZF001" => 412, "ZF002" => 409, "ZF004" => 400];
    http_response_code($refusals[$error->getCode()] ?? throw $error);
}
