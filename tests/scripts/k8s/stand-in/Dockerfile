# The stand-in in the shape of Kong's image: an entrypoint in bash, the command `kong docker-start`, SIGQUIT to stop.
FROM kctl-test:1
USER 0
COPY docker-entrypoint.sh /
# Kong's image has no kctl, so the pods must bring their own.
RUN mv /usr/local/bin/kctl /usr/local/bin/kong && ln -s /usr/local/bin/kong /usr/local/sbin/nginx
USER 1000
STOPSIGNAL SIGQUIT
ENTRYPOINT ["/docker-entrypoint.sh"]
CMD ["kong", "docker-start"]
