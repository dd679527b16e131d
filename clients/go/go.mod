module fencegate.invalid/fencegate

go 1.27
