# The image before an upgrade of Kong. The stand-in plays the version in its name.
FROM kctl-test-stand-in:3.9.1
USER 0
WORKDIR /usr/local/bin
RUN mv kong kong-3.4.2 && printf '#!/bin/sh\nexec kong-3.4.2 "$@"\n' >kong && chmod +x kong
WORKDIR /
USER 1000
ENV KONG_NGINX_DAEMON=off
CMD ["kong", "start"]
