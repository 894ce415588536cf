#!/bin/sh
# Installs, upgrades and removes the agent of AKLight. "Add host" in the web UI gives the whole command.
#
#   install.sh URL TOKEN            installs the agent of the server at URL as a systemd service
#   install.sh URL TOKEN --docker   installs it as a Docker container
#   install.sh URL                  upgrades the installed agent to that of the server
#   install.sh --uninstall          removes the agent, its key and the samples that it has not sent
#
# The server fills in the checksums and the unit. The command holds the checksum of this script, so neither download
# depends on the security of the connection. Nothing that is installed changes before the new agent has logged in.
set -eu

readonly CHECKSUMS='@CHECKSUMS@'
readonly NAME=aklight-agent
readonly PROGRAM=/usr/local/bin/$NAME
readonly SCRIPT=/usr/local/bin/$NAME-setup
readonly SETTINGS=/etc/default/$NAME
readonly UNIT=/etc/systemd/system/$NAME.service
readonly STATE_DIR=/var/lib/$NAME
# It is beside the program, so that a rename installs it.
readonly DOWNLOAD_DIR=$PROGRAM.new
readonly DOWNLOAD=$DOWNLOAD_DIR/$NAME
# Marks the container, so that one of the same name that somebody else has created is left alone.
readonly LABEL=aklight.installed-by=$NAME-setup
readonly LOGIN_FAILED="the agent cannot log in, for the reason above. If no broker responds, a firewall may block its port"

print_unit() {
  cat <<'END_OF_UNIT'
@UNIT@
END_OF_UNIT
}

fail() {
  echo "error: $*" >&2
  exit 1
}

has() { command -v "$1" >/dev/null; }

# Usage: write_file FILE MODE <CONTENT
write_file() {
  if ! { cat >"$1" && chmod "$2" "$1"; }; then
    fail "cannot write $1: the disk is full or read-only"
  fi
}

# ---- the state of the host ------------------------------------------------------------------

# Prints `service`, `docker`, or nothing.
installed_form() {
  if [ -e "$UNIT" ] && [ -e "$SCRIPT" ]; then
    echo service
  elif [ -e "$SCRIPT" ]; then
    echo docker
  fi
}

architecture() {
  case $(uname -s)-$(uname -m) in
    Linux-x86_64) echo amd64 ;;
    Linux-aarch64 | Linux-arm64) echo arm64 ;;
    *) fail "unsupported architecture: this host is $(uname -sm), and the agent runs on Linux with amd64 or arm64" ;;
  esac
}

check_requirements() {
  if [ "$form" = service ]; then
    [ -d /run/systemd/system ] || fail "this host does not run systemd: add --docker to run the agent in a container"
  else
    has docker || fail "this host has no Docker: leave out --docker to run the agent as a systemd service"
    docker version >/dev/null || fail "Docker does not respond: start it, and run this command again"
  fi

  if [ -n "$installed" ]; then
    old_host=$(sed -n 's/^AKLIGHT_JOIN=["'\'']\{0,1\}\([^~]*\)~.*/\1/p' "$SETTINGS")
    if [ -n "$token" ] && [ -n "$old_host" ] && [ "$old_host" != "${token%%~*}" ]; then
      fail "this host already reports as $old_host: run \`$SCRIPT --uninstall\` first"
    fi
  elif [ -z "$token" ]; then
    fail "the command has no token, and there is no agent to upgrade: copy the whole command of \"Add host\""
  elif [ -e "$SETTINGS" ] || [ -e "$UNIT" ] || [ -e "$STATE_DIR" ]; then
    fail "$SETTINGS, $UNIT or $STATE_DIR belongs to another installation, such as the package $NAME: remove that first"
  elif [ "$form" = docker ] && { docker container inspect $NAME || docker volume inspect $NAME; } >/dev/null 2>&1; then
    fail "Docker already has a container or a volume $NAME: remove that first"
  fi
}

# ---- the download and the settings ----------------------------------------------------------

download() {
  file=$NAME-linux-$(architecture)
  checksum=$(echo "$CHECKSUMS" | sed -n "s/  $file\$//p")
  [ -n "$checksum" ] || fail "unsupported architecture: the server has no $file; a released server has amd64 and arm64"

  echo "Downloading $url/agent/$file"
  status=0
  curl --fail --silent --show-error --insecure --globoff --connect-timeout 20 --speed-limit 1 --speed-time 60 \
    --output "$DOWNLOAD" "$url/agent/$file" || status=$?
  case $status in
    0) ;;
    23) fail "cannot write $DOWNLOAD: the disk is full or read-only" ;;
    18 | 28 | 52 | 56 | 92) fail "the download was interrupted: run this command again" ;;
    *) fail "cannot download the agent from $url" ;;
  esac

  if [ "$(sha256sum <"$DOWNLOAD")" != "$checksum  -" ]; then
    fail "the download has a wrong checksum: it was changed on the way, or the server was upgraded meanwhile"
  fi
  chmod 755 "$DOWNLOAD"
}

print_settings() {
  if [ -z "$installed" ]; then
    echo "# Settings of the agent. \`$NAME --help\` lists them: the flag --disk-exclude is AKLIGHT_DISK_EXCLUDE."
    echo "# The agent can write only to its own directory, so do not set AKLIGHT_SPOOL_DIR."
    echo "AKLIGHT_JOIN=$token"
  elif [ -n "$token" ]; then
    sed /^AKLIGHT_JOIN=/d "$SETTINGS"
    echo "AKLIGHT_JOIN=$token"
  else
    cat "$SETTINGS"
  fi
}

# ---- as a service ---------------------------------------------------------------------------

# Runs the downloaded agent as the service would run it.
check_service() (
  export AKLIGHT_SPOOL_DIR=$STATE_DIR
  while IFS= read -r line || [ -n "$line" ]; do
    case $line in
      [A-Za-z_]*=\"*\" | [A-Za-z_]*=\'*\')
        value=${line#*=?}
        export "${line%%=*}=${value%?}"
        ;;
      [A-Za-z_]*=*) export "${line?}" ;;
    esac
  done <"$SETTINGS.new"
  cd /
  runuser -u $NAME -- "$DOWNLOAD" --check
)

prepare_service() {
  print_unit | write_file "$UNIT.new" 644
  if ! getent passwd $NAME >/dev/null; then
    useradd --system --user-group --home-dir "$STATE_DIR" --no-create-home --shell /bin/false $NAME
  fi
  # Without this group, the agent cannot ask Docker for the names and the states of containers.
  if getent group docker >/dev/null; then
    usermod --append --groups docker $NAME
  fi
  install -d -m 700 -o $NAME -g $NAME "$STATE_DIR"

  check_service || fail "$LOGIN_FAILED"
}

start_service() {
  mv "$DOWNLOAD" "$PROGRAM"
  mv "$SETTINGS.new" "$SETTINGS"
  mv "$UNIT.new" "$UNIT"
  systemctl daemon-reload
  systemctl enable --quiet $NAME
  systemctl restart $NAME

  sleep 1
  systemctl is-active --quiet $NAME || fail "the agent does not start: see \`journalctl -u $NAME\`"
}

# ---- as a container -------------------------------------------------------------------------

# Usage: docker_agent COMMAND... IMAGE [ARGUMENT...]
# The agent is root without any capability, because the group of Docker's socket differs from host to host. In the
# host's network it measures the host's interfaces, and reaches the exporters of the host and of all containers.
docker_agent() {
  command=$1
  shift
  for bundle in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/ca-bundle.pem; do
    if [ -e "$bundle" ]; then
      set -- --env "SSL_CERT_FILE=/host$(readlink -f $bundle)" "$@"
      break
    fi
  done
  docker "$command" --network host --pid host --read-only --cap-drop ALL --security-opt no-new-privileges \
    --volume /:/host:ro --volume /var/run/docker.sock:/var/run/docker.sock:ro --volume "$NAME:$STATE_DIR" \
    --env-file "$SETTINGS.new" --label "$LABEL" --log-driver json-file --log-opt max-size=10m --log-opt max-file=3 "$@"
}

prepare_docker() {
  # The program is statically linked, so the image needs nothing else, and no registry.
  tar -C "$DOWNLOAD_DIR" -c $NAME | docker import --change "LABEL $LABEL" --change "ENTRYPOINT [\"/$NAME\"]" \
    --change "ENV AKLIGHT_SPOOL_DIR=$STATE_DIR AKLIGHT_HOST_ROOT=/host AKLIGHT_INTERVAL=2s" - $NAME:new >/dev/null ||
    fail "Docker cannot store the image, for the reason above"

  docker_agent run --rm --label aklight.enable=false $NAME:new --check ||
    fail "$LOGIN_FAILED"
}

start_docker() {
  docker tag $NAME:new $NAME:installed
  docker_agent create --name $NAME-new --restart unless-stopped $NAME:installed >/dev/null
  mv "$SETTINGS.new" "$SETTINGS"
  if docker container inspect $NAME >/dev/null 2>&1; then
    docker stop $NAME >/dev/null
    docker rm $NAME >/dev/null
  fi
  docker rename $NAME-new $NAME
  docker start $NAME >/dev/null

  sleep 1
  state=$(docker inspect --format '{{.State.Status}} {{.RestartCount}}' $NAME)
  [ "$state" = 'running 0' ] || fail "the agent does not start: see \`docker logs $NAME\`"
}

# ---- installing and removing ----------------------------------------------------------------

remove_installation() {
  if [ "$form" = service ]; then
    if [ -e "$UNIT" ]; then
      systemctl disable --quiet --now $NAME
      rm "$UNIT"
      systemctl daemon-reload
    fi
    if getent passwd $NAME >/dev/null; then
      userdel $NAME
    fi
    rm -rf "$STATE_DIR" "$PROGRAM"
  else
    docker version >/dev/null || fail "Docker does not respond: start it, and run this command again"
    docker rm --force $NAME >/dev/null 2>&1 || true
    docker volume rm --force $NAME >/dev/null
    docker rmi $NAME:installed >/dev/null 2>&1 || true
  fi
  rm -f "$SETTINGS" "$SCRIPT"
}

# The command of "Add host" has downloaded this script to a file of mktemp.
remove_temporary_script() {
  case ${0##*/} in
    tmp.*) rm -f "$0" ;;
  esac
}

# Runs at every exit of an installation or an upgrade.
clean_up() {
  status=$?
  set +e
  remove_temporary_script
  rm -rf "$DOWNLOAD_DIR" "$SCRIPT.new" "$SETTINGS.new" "$UNIT.new"
  if [ "$form" = docker ]; then
    docker rm --force $NAME-new
    docker rmi $NAME:new
    docker image prune --force --filter "label=$LABEL"
  fi >/dev/null 2>&1

  if [ "$status" != 0 ] && [ -z "$is_committed" ]; then
    if [ -z "$installed" ]; then
      remove_installation
      echo "Nothing was installed." >&2
    else
      echo "The installed agent was not changed." >&2
    fi
  fi
  exit "$status"
}

install_or_upgrade() {
  check_requirements
  is_committed=
  trap clean_up EXIT
  trap 'exit 1' HUP INT TERM

  (umask 022 && mkdir -p "$DOWNLOAD_DIR" "${SETTINGS%/*}") || fail "the disk is full or read-only"
  download
  write_file "$SCRIPT.new" 755 <"$0"
  print_settings | write_file "$SETTINGS.new" 600
  version=$("$DOWNLOAD" --version)

  # From the use of the token on, an interruption would leave a host without a valid key.
  trap '' HUP INT TERM PIPE
  "prepare_$form"
  is_committed=1
  mv "$SCRIPT.new" "$SCRIPT"
  "start_$form"

  echo "$version is running. Its settings are in $SETTINGS. To remove it: $SCRIPT --uninstall"
}

main() {
  if [ "$(id -u)" != 0 ]; then
    has sudo || fail "run this command as root"
    exec sudo sh "$0" "$@"
  fi
  PATH=$PATH:/usr/sbin:/sbin
  umask 077
  trap remove_temporary_script EXIT

  installed=$(installed_form)
  url='' token='' form=${installed:-service}
  if [ "$*" = --uninstall ]; then
    [ -n "$installed" ] || fail "this host has no agent that this script has installed"
    remove_installation
    echo "The agent is removed. In the web UI, remove the host, or it is reported as down, and delete its key."
    return
  fi

  for argument; do
    case $argument in
      --docker) form=docker ;;
      http://* | https://*) url=${argument%/} ;;
      *~*~*~*) token=$argument ;;
      *) fail "unknown or incomplete argument $argument: copy the whole command again" ;;
    esac
  done
  [ -n "$url" ] || fail "usage: $0 URL [TOKEN] [--docker], or $0 --uninstall"
  if [ "${installed:-$form}" != "$form" ]; then
    fail "the agent is installed as a service: run \`$SCRIPT --uninstall\` first"
  fi
  install_or_upgrade
}

main "$@"
