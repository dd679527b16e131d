version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /tools/protoc]
    schedule: { interval: monthly }
    groups:
      crates: { patterns: ["*"], update-types: [minor, patch] }
  - package-ecosystem: npm
    directories: [/clients/typescript, /clients/typescript/test]
    schedule: { interval: monthly }
    groups:
      packages: { patterns: ["*"], update-types: [minor, patch] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
  - package-ecosystem: docker
    directory: /
    schedule: { interval: monthly }
