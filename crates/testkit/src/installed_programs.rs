//! Finds installed programs. If one is missing, the test fails and names the package, because a skipped test looks
//! like one that passed.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use tokio::process::Command;

/// Returns the path of a program in `PATH`, or else in one of these folders.
#[track_caller]
pub fn find(name: &str, packages: &str, folders: &[PathBuf]) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        // Daemons are not in every user's PATH.
        .chain(["/usr/sbin", "/usr/local/sbin", "/usr/local/bin"].map(PathBuf::from))
        .chain(folders.iter().cloned())
        .map(|folder| folder.join(name))
        .find(|file| file.is_file())
        .unwrap_or_else(|| missing(name, packages))
}

/// Returns the path if the file exists, and fails like [`find`] otherwise.
#[track_caller]
pub fn require(file: &Path, packages: &str) -> PathBuf {
    if file.exists() {
        file.to_path_buf()
    } else {
        missing(&file.display().to_string(), packages)
    }
}

/// Compiles a program in Go against Debian's libraries, into this folder.
pub async fn compile_go(source: &Path, folder: &Path) -> PathBuf {
    let program = folder.join("program");
    let copy = folder.join("main.go");
    let text = std::fs::read_to_string(source).unwrap();
    std::fs::create_dir_all(folder).unwrap();
    std::fs::write(&copy, with_installed_etcd(text)).unwrap();
    // A build beside another one would compile the same libraries again.
    let lock = File::create(crate::cache_folder().join("go.lock")).unwrap();
    lock.lock().unwrap();
    let built = Command::new(find("go", "golang-go", &[]))
        // Debian's libraries, from before there were modules.
        .env("GO111MODULE", "off")
        .env("GOPATH", "/usr/share/gocode")
        .args(["build", "-o"])
        .args([&program, &copy])
        .status()
        .await
        .expect("go runs");
    let source = source.display();
    assert!(
        built.success(),
        "{source} does not compile. Get its libraries with `tools/install-dependencies test`"
    );
    program
}

/// Adapts the imports of a program in Go: Debian 12 has etcd 3.4, and the client has moved in etcd 3.5.
fn with_installed_etcd(source: String) -> String {
    if Path::new("/usr/share/gocode/src/go.etcd.io/etcd/client/v3").exists() {
        source.replace("go.etcd.io/etcd/clientv3", "go.etcd.io/etcd/client/v3")
    } else {
        source
    }
}

/// The folder with this package of Node.js: Debian's, or that of npm.
#[track_caller]
pub fn node_modules(package: &str) -> PathBuf {
    let folders = ["/usr/share/nodejs", "/usr/local/lib/node_modules"].map(PathBuf::from);
    let found = folders.into_iter().find(|folder| folder.join(package).exists());
    found.unwrap_or_else(|| missing(package, &format!("node-{package}")))
}

/// Java with its compiler, which a program of one file needs, and a class path that has Curator.
pub fn java_with_curator() -> (PathBuf, String) {
    let packages = "libcurator-recipes-java default-jdk-headless";
    let jars = [
        "curator-recipes",
        "curator-framework",
        "curator-client",
        "guava",
        "zookeeper",
        "zookeeper-jute",
        "slf4j-api",
        "slf4j-nop",
    ]
    .map(|jar| format!("/usr/share/java/{jar}.jar"));
    for jar in &jars {
        require(Path::new(jar), packages);
    }
    find("javac", packages, &[]);
    (find("java", packages, &[]), jars.join(":"))
}

#[track_caller]
fn missing(what: &str, packages: &str) -> ! {
    panic!(
        "this test needs {what}, which is not installed. Get it with `apt-get install {packages}` or `tools/install-dependencies test`"
    )
}
