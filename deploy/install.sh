#!/bin/sh
# Installs, upgrades and uninstalls the AKLight server. `--help` lists the options.
#
# The copy in a release installs that release. The copy in a checkout builds the checkout, and starts deploy/single.yml.
#
# Everything is downloaded and verified in a temporary directory before anything is replaced. So a failed download
# changes nothing, and a running server keeps running.
set -eu

# deploy/release sets these two.
readonly VERSION=
readonly DOWNLOAD_URL=

readonly SERVICE_SETTINGS=/etc/default/aklight
readonly SERVICE_DATA=/var/lib/aklight
readonly COMPOSE_CHECKSUM=compose.yaml.sha256
# A broker with a large log needs minutes to start.
readonly START_TIMEOUT_SECONDS=600

usage() {
  cat <<'END'
Installs the AKLight server, or upgrades the one that is installed. An upgrade keeps the settings and the data.

Options:
  --public-host HOST   the DNS name or IP address by which other hosts reach this one, or '' for this host only
                       [default: asked for at the first installation]
  --bind-address IP    the address at which the ports are open [default: 127.0.0.1 without a public host;
                       with one, all addresses, unless another one is already set]
  --method METHOD      compose: Docker Compose
                       package: the Debian package
                       archive: the programs in /usr/local, with a systemd service
                       [default: that of the installed server, or else the first that this host supports]
  --directory DIR      where a release keeps its Compose file and its settings [default: /opt/aklight]
  --uninstall          removes the server, and keeps its settings and its data
  --purge              with --uninstall, deletes the settings and the data too
END
}

say() { printf '%s\n' "$*" >&2; }

fail() {
  say "error: $*"
  exit 1
}

has() { command -v "$1" >/dev/null; }

is_checkout() { [ -z "$VERSION" ]; }

# ---- options --------------------------------------------------------------------------------

parse_options() {
  action=install
  purges=false
  has_public_host=false
  public_host=
  bind_address=
  method=
  directory=

  while [ $# -gt 0 ]; do
    option=$1
    shift
    case $option in
      --public-host=* | --bind-address=* | --method=* | --directory=*) value=${option#*=} ;;
      --public-host | --bind-address | --method | --directory)
        [ $# -gt 0 ] || fail "$option needs a value: see --help"
        value=$1
        shift
        ;;
    esac

    case $option in
      --public-host | --public-host=*)
        public_host=$value
        has_public_host=true
        ;;
      --bind-address | --bind-address=*) bind_address=$value ;;
      --method | --method=*) method=$value ;;
      --directory | --directory=*) directory=$value ;;
      --uninstall) action=uninstall ;;
      --purge) purges=true ;;
      -h | --help)
        usage
        exit
        ;;
      *) fail "there is no option $option: see --help" ;;
    esac
  done

  case $method in
    '' | compose | package | archive) ;;
    *) fail "there is no method $method: write compose, package or archive" ;;
  esac
  if [ "$action" = install ] && $purges; then
    fail "--purge needs --uninstall"
  fi
  if [ "$action" = uninstall ] && { $has_public_host || [ -n "$bind_address" ]; }; then
    fail "--uninstall takes no address"
  fi
  if [ -n "$bind_address" ] && ! is_ip_address "$bind_address"; then
    fail "--bind-address $bind_address is not an IP address. A DNS name belongs in --public-host"
  fi
  check_public_host
}

matches() { [ "$(printf '%s\n' "$1" | grep -Ex "$2")" = "$1" ]; }

is_ip_address() {
  octet='(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])'
  matches "$1" "($octet\\.){3}$octet|[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:]*"
}

check_public_host() {
  case $public_host in
    '') return ;;
    0.0.0.0 | ::) fail "no host can connect to $public_host: give this host's DNS name or IP address" ;;
  esac
  if ! is_ip_address "$public_host" && ! matches "$public_host" '([A-Za-z0-9_-]+\.)*[A-Za-z][A-Za-z0-9_-]*'; then
    fail "$public_host is not a DNS name or an IP address. Write it without http:// and without a port"
  fi
}

# ---- the method -----------------------------------------------------------------------------

# Prints the method of the server that is installed, or that was uninstalled without --purge.
existing_method() {
  if [ -e "$compose_file" ]; then
    echo compose
  elif has dpkg-query && dpkg-query --show --showformat='${db:Status-Status}' aklight 2>/dev/null | grep -qv '^not-'; then
    echo package
  elif [ -e "$SERVICE_SETTINGS" ]; then
    echo archive
  fi
}

# An installation would replace the files of another Compose project, and --purge would delete its volumes.
check_directory() {
  if grep -qsx COMPOSE_PROJECT_NAME=aklight "$directory/.env"; then
    return
  fi
  for name in compose.yaml compose.yml docker-compose.yaml docker-compose.yml; do
    if [ -e "$directory/$name" ]; then
      fail "$directory/$name is not AKLight's, because .env beside it lacks the line COMPOSE_PROJECT_NAME=aklight." \
        "Choose another directory with --directory"
    fi
  done
}

choose_method() {
  if is_checkout; then
    if [ "${method:-compose}" != compose ] || [ -n "$directory" ]; then
      fail "a checkout is installed with Compose, in its own directory. deploy/release builds packages and archives"
    fi
    method=compose
    directory=$(cd "$(dirname "$0")" && pwd)
    compose_file=$directory/single.yml
    [ -e "$compose_file" ] || fail "this script belongs to a checkout: run it there, as deploy/install.sh"
    return
  fi

  if [ -n "$directory" ]; then
    [ "${method:=compose}" = compose ] || fail "--directory applies only to the method compose"
  fi
  directory=$(realpath -m "${directory:-/opt/aklight}")
  compose_file=$directory/compose.yaml

  check_directory

  existing=$(existing_method)
  if [ -n "$existing" ]; then
    if [ "${method:=$existing}" != "$existing" ]; then
      fail "AKLight was installed here with the method $existing. To change that, make a backup, and run this script" \
        "with --uninstall --purge"
    fi
  elif [ "$action" = uninstall ]; then
    fail "AKLight is not installed here. If its Compose file is not in $directory, give --directory"
  elif [ -z "$method" ]; then
    if has_compose; then
      method=compose
    elif has dpkg; then
      method=package
    else
      method=archive
    fi
  fi
}

check_host() {
  if ! is_checkout && [ "$action" = install ]; then
    case $(uname -sm) in
      'Linux x86_64') architecture=amd64 ;;
      'Linux aarch64') architecture=arm64 ;;
      *) fail "$(uname -sm) is not supported: releases are for Linux on x86_64 and aarch64" ;;
    esac
    for tool in curl sha256sum; do
      has "$tool" || fail "$tool is missing: install it first"
    done
  fi

  if [ "$method" != compose ]; then
    settings_file=$SERVICE_SETTINGS
    [ "$(id -u)" = 0 ] || fail "the method $method needs root: run this script with sudo"
    [ -d /run/systemd/system ] || fail "the method $method needs systemd, which does not run here. Use Docker Compose"
    if [ "$method" = package ] && ! has dpkg; then
      fail "the method package needs Debian or a system that is based on it. Use --method archive"
    fi
    return
  fi

  settings_file=$directory/.env
  has_compose || fail "Docker Compose is missing: install it first"
  docker version >/dev/null || fail "Docker cannot be reached: start it, or run this script with sudo"

  # Another directory has other settings, which would be lost without notice.
  label='{{index .Config.Labels "com.docker.compose.project.working_dir"}}'
  if other=$(docker container inspect --format "$label" aklight 2>/dev/null); then
    if [ "$(realpath -m "${other:-/}")" != "$(realpath -m "$directory")" ]; then
      fail "the container aklight was not started from $directory${other:+, but from $other}. Upgrade it there, or" \
        "uninstall it first"
    fi
  fi
}

# ---- settings -------------------------------------------------------------------------------

ask_for_public_host() {
  if $has_public_host || grep -qs '^AKLIGHT_PUBLIC_HOST=' "$settings_file"; then
    return
  fi
  # Settings that were written by hand stay as they are.
  if [ -z "$bind_address" ] && grep -qs '^AKLIGHT_BIND_ADDRESS=' "$settings_file"; then
    return
  fi

  has_public_host=true
  # Standard input may be this script itself.
  if (: </dev/tty) 2>/dev/null; then
    say "By which DNS name or IP address do your other hosts and your phone reach this host? AKLight then opens its"
    say "ports to the network, and every client needs a key or a login. Ports of Docker bypass the host's firewall."
    printf 'Address (empty for this host only): ' >&2
    read -r public_host </dev/tty || fail "no address was entered"
    check_public_host
  elif [ -z "$bind_address" ]; then
    say "Only this host can connect. To add other hosts, run this script with --public-host NAME."
  fi
}

# Usage: get_setting NAME
get_setting() { grep -s "^$1=" "$settings_file" | tail -n 1 | cut -d = -f 2- | tr -d "\"'"; }

# Prints the bind address that goes with the public host.
default_bind_address() {
  case $public_host in
    '' | localhost) echo 127.0.0.1 && return ;;
    127.* | ::1) echo "$public_host" && return ;;
  esac

  # Another public host must not open the ports in further networks.
  current=$(get_setting AKLIGHT_BIND_ADDRESS)
  case $current in
    '' | 127.* | ::1) ;;
    *) echo "$current" && return ;;
  esac

  # A public address may belong to a router, so it cannot serve as the bind address.
  case $public_host in
    *:*) echo :: ;;
    *) echo 0.0.0.0 ;;
  esac
}

# Usage: set_setting FILE NAME VALUE
set_setting() {
  (
    umask 077
    awk -v name="$2" -v value="$3" 'index($0, name "=") != 1; END { print name "=" value }' "$1" >"$1.new"
  ) || fail "cannot write to $1"
  mv "$1.new" "$1"
}

# Usage: write_addresses FILE
write_addresses() {
  if $has_public_host; then
    set_setting "$1" AKLIGHT_PUBLIC_HOST "$public_host"
    bind_address=${bind_address:-$(default_bind_address)}
  fi
  if [ -n "$bind_address" ]; then
    set_setting "$1" AKLIGHT_BIND_ADDRESS "$bind_address"
  fi
}

# ---- downloads ------------------------------------------------------------------------------

# Usage: create_staging_directory PARENT
# Files can be renamed from there to their places if PARENT is in the same file system.
create_staging_directory() {
  staging=$(mktemp -d "$1/.aklight-install.XXXXXX") || fail "cannot write to $1. Nothing was changed"
  trap 'rm -rf "$staging"' EXIT
  trap 'fail "the installation was interrupted"' HUP INT TERM
}

# Usage: fetch NAME
fetch() {
  status=0
  curl --fail --location --silent --show-error --connect-timeout 30 --speed-time 60 \
    --output "$staging/$1" "$DOWNLOAD_URL/$1" || status=$?
  case $status in
    0) ;;
    23) fail "cannot write $1 to ${staging%/*}: the disk is full. Nothing was changed" ;;
    18 | 56 | 92) fail "the download of $1 was interrupted. Nothing was changed; try again" ;;
    *) fail "cannot download $DOWNLOAD_URL/$1. Nothing was changed" ;;
  esac
}

# Usage: download NAME
download() {
  say "Downloading $1"
  fetch SHA256SUMS
  expected=$(awk -v name="$1" '$2 == name { print $1 }' "$staging/SHA256SUMS")
  [ -n "$expected" ] || fail "the release $VERSION has no file $1. Nothing was changed"

  fetch "$1"
  actual=$(sha256sum <"$staging/$1")
  if [ "${actual%% *}" != "$expected" ]; then
    fail "$1 has a wrong checksum: it was damaged or replaced. Nothing was changed"
  fi
}

# ---- Docker Compose -------------------------------------------------------------------------

has_compose() { docker compose version >/dev/null 2>&1 || has docker-compose; }

# Usage: compose FILE ARGUMENT...
compose() {
  file=$1
  shift
  # Compose reads this file by itself only if no other file is named.
  if ! is_checkout && [ -e "$directory/compose.override.yaml" ]; then
    set -- --file "$directory/compose.override.yaml" "$@"
  fi

  if docker compose version >/dev/null 2>&1; then
    docker compose --project-name aklight --file "$file" "$@" >&2
  else
    docker-compose --project-name aklight --file "$file" "$@" >&2
  fi
}

# The user may have removed a privilege from the file, which an upgrade must not give back without notice.
check_compose_file() {
  if [ -e "$directory/$COMPOSE_CHECKSUM" ] && ! (cd "$directory" && sha256sum --check --status "$COMPOSE_CHECKSUM"); then
    fail "$compose_file was edited, and an upgrade would replace it. Move your changes to compose.override.yaml" \
      "beside it, and delete $directory/$COMPOSE_CHECKSUM. Nothing was changed"
  fi
}

# Writes the new settings to the staging directory.
stage_compose_settings() {
  if [ -e "$settings_file" ]; then
    cp "$settings_file" "$staging/.env" || fail "cannot copy $settings_file. Nothing was changed"
  else
    touch "$staging/.env"
  fi
  # Compose 1.29 does not accept a name in the Compose file.
  set_setting "$staging/.env" COMPOSE_PROJECT_NAME aklight
  write_addresses "$staging/.env"
}

# Usage: start_compose [FLAG]
# Sets `link`.
start_compose() {
  compose "$compose_file" up --detach "$@" || fail "the containers did not start. The settings are in $settings_file"
  link=$(docker exec aklight aklight users login-link --wait) || fail "the server did not start: see docker logs aklight"
}

install_checkout() {
  create_staging_directory "$directory"
  stage_compose_settings
  mv "$staging/.env" "$settings_file"

  # Without BuildKit, each of the services that share this image would compile it.
  say "Building AKLight. The first build takes about an hour of CPU time."
  compose "$compose_file" build aklight || fail "the build has failed. A running server was not changed"
  start_compose --build
}

install_compose() {
  check_compose_file
  mkdir -p "$(dirname "$directory")"
  if [ -d "$directory" ]; then
    create_staging_directory "$directory"
  else
    create_staging_directory "$(dirname "$directory")"
  fi
  download compose.yaml
  (cd "$staging" && sha256sum compose.yaml >"$COMPOSE_CHECKSUM")
  stage_compose_settings
  # The file names each image by its digest, which Docker verifies.
  compose "$staging/compose.yaml" pull || fail "the images could not be downloaded. Nothing was changed"

  previous_images=$(docker container inspect --format '{{.Image}}' aklight aklight-jobs 2>/dev/null) || true
  install -d -m 755 "$directory/own" "$directory/programs"
  mv "$staging/.env" "$staging/compose.yaml" "$staging/$COMPOSE_CHECKSUM" "$directory/"
  start_compose

  # Docker refuses to remove an image that is still in use.
  for image in $previous_images; do
    docker rmi "$image" >/dev/null 2>&1 || true
  done
}

uninstall_compose() {
  [ -e "$settings_file" ] || fail "AKLight is not installed here: $settings_file does not exist"
  if ! $purges; then
    compose "$compose_file" --profile jobs down
    say "The data is kept in the volumes aklight-*, and the settings in $settings_file."
    return
  fi

  compose "$compose_file" --profile jobs down --volumes --rmi all
  rm "$settings_file"
  if ! is_checkout; then
    # The directory may have been given by the user, and hold other files.
    rm -rf "$compose_file" "${directory:?}/$COMPOSE_CHECKSUM" "$directory/own" "$directory/programs"
    rmdir --ignore-fail-on-non-empty "$directory"
  fi
}

# ---- the systemd service --------------------------------------------------------------------

# Usage: wait_for_service PROGRAM
# Sets `link`.
wait_for_service() {
  host=$(get_setting AKLIGHT_BIND_ADDRESS)
  case $host in
    '') host=127.0.0.1 ;;
    *:*) host="[$host]" ;;
  esac
  address=$(get_setting AKLIGHT_LISTEN_HTTP)
  address=$(echo "${address:-$host:7070}" | sed 's/^0\.0\.0\.0:/127.0.0.1:/; s/^\[::\]:/[::1]:/')

  # systemd restarts a service that fails, so a failure shows as another process.
  process=$(systemctl show --property=MainPID aklight)
  deadline=$(($(date +%s) + START_TIMEOUT_SECONDS))
  is_ready=false
  until $is_ready; do
    sleep 1
    if responds "http://$address/readyz"; then
      is_ready=true
    fi
    if ! systemctl --quiet is-active aklight || [ "$(systemctl show --property=MainPID aklight)" != "$process" ] ||
      [ "$(date +%s)" -gt "$deadline" ]; then
      journalctl --unit=aklight --lines=15 --no-pager --output=cat >&2
      fail "the server is installed, but did not start. Correct $settings_file, and run: systemctl restart aklight"
    fi
  done

  if responds "http://$address/api/overview"; then
    # Only this host can connect, and it needs no login.
    link=http://$address
  else
    secret=$(get_setting AKLIGHT_CLUSTER_SECRET_FILE)
    link=$("$1" users login-link --http="$address" --cluster-secret-file="${secret:-$SERVICE_DATA/data/cluster.secret}")
  fi
}

responds() { curl --fail --silent --globoff --noproxy '*' --max-time 10 --output /dev/null "$1"; }

install_package() {
  package=aklight_${VERSION}_$architecture.deb
  create_staging_directory /var/tmp
  download "$package"

  # If dpkg cannot unpack all files, it restores the earlier ones. The package restarts the service only afterwards.
  dpkg --force-confold --install "$staging/$package" >&2 || fail "dpkg could not install $package"
  if $has_public_host || [ -n "$bind_address" ]; then
    write_addresses "$settings_file"
    systemctl restart aklight
  else
    systemctl start aklight
  fi
  wait_for_service /usr/bin/aklight
}

uninstall_package() {
  if $purges; then
    dpkg --purge aklight >&2
  else
    dpkg --remove aklight >&2
    say "The data is kept in $SERVICE_DATA, and the settings in $settings_file."
  fi
}

install_archive() {
  name=aklight-$VERSION-linux-$architecture
  mkdir -p /usr/local/lib
  create_staging_directory /usr/local/lib
  download "$name.tar.gz"
  tar --extract --gzip --file="$staging/$name.tar.gz" --directory="$staging" ||
    fail "cannot unpack $name.tar.gz in /usr/local/lib. Nothing was changed"
  rm "$staging/$name.tar.gz"

  if [ ! -e "$settings_file" ]; then
    install -D -m 600 "$staging/$name/share/doc/aklight/default" "$settings_file"
  fi
  write_addresses "$settings_file"
  if ! getent passwd aklight >/dev/null; then
    useradd --system --user-group --home-dir "$SERVICE_DATA" --no-create-home --shell /usr/sbin/nologin aklight
  fi
  # Without this group the service cannot query Docker for the names and states of containers.
  if getent group docker >/dev/null; then
    usermod --append --groups docker aklight
  fi

  # Renaming needs no further space, and does not disturb a running program.
  (cd "$staging/$name" && find . -type f) | while read -r file; do
    mkdir -p "/usr/local/${file%/*}"
    mv -f "$staging/$name/$file" "/usr/local/$file"
  done
  # A renamed file keeps the SELinux label of the staging directory.
  if has restorecon; then
    restorecon -R /usr/local/bin/aklight /usr/local/lib/systemd
  fi

  systemctl daemon-reload
  systemctl --quiet enable aklight
  systemctl restart aklight
  wait_for_service /usr/local/bin/aklight
}

uninstall_archive() {
  cd /usr/local
  if [ -e lib/systemd/system/aklight.service ]; then
    systemctl --quiet disable --now aklight
  fi
  rm -rf bin/aklight lib/aklight lib/systemd/system/aklight.service share/doc/aklight \
    share/man/man1/aklight.1 share/man/man1/aklight-*.1 share/bash-completion/completions/aklight \
    share/zsh/site-functions/_aklight share/fish/vendor_completions.d/aklight.fish
  systemctl daemon-reload

  if $purges; then
    rm -rf "$SERVICE_DATA" "$settings_file"
    if getent passwd aklight >/dev/null; then
      userdel aklight
    fi
  else
    say "The data is kept in $SERVICE_DATA, and the settings in $settings_file."
  fi
}

# ---- main -----------------------------------------------------------------------------------

main() {
  # The service's user must be able to read the programs. Settings get their mode explicitly.
  umask 022
  parse_options "$@"
  choose_method
  check_host

  if [ "$action" = uninstall ]; then
    "uninstall_$method"
    say "AKLight is uninstalled."
    return
  fi

  ask_for_public_host
  if is_checkout; then
    install_checkout
  else
    "install_$method"
  fi
  say "AKLight${VERSION:+ $VERSION} is running. Its settings are in $settings_file. This link opens the web UI:"
  echo "$link"
}

# If this script is piped into a shell and its download is interrupted, the missing brace keeps it from running.
{ main "$@"; }
