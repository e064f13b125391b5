# An image for Python UDFs, built from the wheel, which includes the streamkeeper binary. From the repository root:
#     dist/build wheel
#     docker build -t streamkeeper-python -f dist/Dockerfile target/dist
FROM python:3.15-slim
RUN --mount=type=bind,target=/dist \
    pip install --no-cache-dir /dist/streamkeeper_sql-*"$(uname -m)".whl pandas \
    && useradd --uid 10001 --create-home --home-dir /data streamkeeper
USER 10001
WORKDIR /data
VOLUME /data
EXPOSE 8081
ENTRYPOINT ["streamkeeper"]
CMD ["standalone", "--data-dir", "/data/cluster", "--set", "rest.bind-address=0.0.0.0"]
