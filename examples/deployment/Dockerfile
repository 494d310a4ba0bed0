FROM python:3.13-slim
COPY dist/ /dist/
RUN pip install --no-cache-dir "$(ls /dist/clusterkit-*.whl)[cli]"
WORKDIR /app
COPY counter.py ./
USER 1000
EXPOSE 7022
CMD ["clusterkit", "start", "--app", "counter:main"]
