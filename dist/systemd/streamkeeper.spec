Name: streamkeeper
Version: @VERSION@
Release: 1
Summary: @SUMMARY@
License: Apache-2.0
URL: @ADDRESS@
Requires(pre): shadow-utils
Requires: /usr/bin/awk
AutoReqProv: no
%global debug_package %{nil}
%global __os_install_post %{nil}

%description
@SUMMARY@

%install
cp -a @ROOT@/. %{buildroot}/

%pre
getent passwd streamkeeper >/dev/null ||
    useradd --system --user-group --no-create-home --home-dir /var/lib/streamkeeper --shell /usr/sbin/nologin streamkeeper

%post
if [ ! -e /etc/streamkeeper/hosts-secret ]; then
    /usr/bin/streamkeeper user generate-secret /etc/streamkeeper/hosts-secret
    chown streamkeeper:streamkeeper /etc/streamkeeper/hosts-secret
fi
if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi

%preun
if [ $1 -eq 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now streamkeeper-standalone streamkeeper-jobmanager streamkeeper-taskmanager streamkeeper-keeper
fi

%posttrans
if [ -d /run/systemd/system ]; then /usr/lib/streamkeeper/restart; fi

# Removing the package preserves /var/lib/streamkeeper.
%files
%defattr(-,root,root,-)
@FILES@
